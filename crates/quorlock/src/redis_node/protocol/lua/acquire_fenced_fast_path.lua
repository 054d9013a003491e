-- The fast path for acquiring a fenced lock. It is prepended to `acquire_fenced.lua` and takes the
-- same KEYS and ARGV.
--
-- It usually needs only three commands for the common case: there is one lock key and no membership
-- record or count to check, the key is free, and the fence counter is missing or below the proposal. If it
-- cannot decide the request, it reverts its writes and falls through to `acquire_fenced.lua`.
-- Scripts are atomic, so no client sees the reverted writes. Reverting assumes that a second `SET`
-- of a key succeeds if the first one did.
--
-- Reply:
--   1  Granted. The fence counter equals the proposal. The number is not returned because an array
--      costs the client more to parse.
--   0  Denied, because the key exists. Nothing was changed.
local is_common = #KEYS == 2 and not ARGV[5]
local set = is_common and redis.pcall('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
if is_common and not set then
  return 0
end
if set and not set.err then
  -- The lock key has been set, so use only `pcall` until it is kept or deleted. An error must not
  -- abort the script and leave the key behind.
  local left, retention = redis.pcall('PTTL', KEYS[2]), ARGV[4]
  -- quorlock always sets an expiry, so a counter without one was written by another program.
  if type(left) == 'number' and left ~= -1 then
    if left > tonumber(retention) then
      -- Never shorten a counter's TTL, because an earlier holder's lock may last longer.
      retention = string.format('%.0f', left)
    end
    local before = redis.pcall('SET', KEYS[2], ARGV[3], 'PX', retention, 'GET')
    if type(before) ~= 'table' then
      local number, proposal = 0, tonumber(ARGV[3])
      if before then
        number = string.find(before, '^%d+$') and tonumber(before)
      end
      if number and proposal > number then
        if before and proposal <= number + 60000000 then
          return 1
        end
        -- There is no previous counter, or the proposal is more than a minute ahead of it. Check
        -- the proposal against the node's clock instead.
        local time = redis.pcall('TIME')
        if not time.err and proposal <= (time[1] + 86400) * 1000000 then
          return 1
        end
      end
      if before then
        redis.pcall('SET', KEYS[2], before, 'PX', string.format('%.0f', math.max(left, 1)))
      else
        redis.pcall('DEL', KEYS[2])
      end
    end
  end
  redis.call('DEL', KEYS[1])
end

