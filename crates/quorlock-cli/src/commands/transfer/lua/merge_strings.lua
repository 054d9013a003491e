-- Merges completion records, latest runs and fencing counters. Each key gets the later expiry.
--
-- The client decides which of two records is newer, and then repeats the request as a compare-and-set.
-- Counters are compared here, because they can change too often for that.
--
-- KEYS  the records
-- ARGV  for each key: `counter` or `record`, the expiry, the value, and the value that it may replace.
--       The last argument is the length of the longest valid value.
--
-- Reply: for each key, `merged`, `expired`, `damaged`, or `=` followed by the node's different value.

local longest = tonumber(ARGV[#ARGV])

local function merge(key, kind, expiry, value, replaces)
  local ttl = time_until(expiry)
  if ttl <= 0 then
    return 'expired'
  end
  local stored = read('GET', key)
  if stored == nil or stored and #stored > longest then
    return 'damaged'
  end

  local outcome = 'merged'
  if stored and kind == 'counter' then
    if not string.find(stored, '^%d+$') then
      return 'damaged'
    end
    -- The imported counter is below 2^53, so rounding a larger one cannot change the result.
    if tonumber(stored) >= tonumber(value) then
      value = stored
    end
  elseif stored and stored ~= replaces then
    value, outcome = stored, '=' .. stored
  end

  if stored and ttl <= time_until(expiry_of(key)) then
    if value ~= stored then
      redis.call('SET', key, value, 'KEEPTTL')
    end
  elseif expiry == 'never' then
    redis.call('SET', key, value)
  else
    redis.call('SET', key, value, 'PX', string.format('%.0f', ttl))
  end
  return outcome
end

local reply = {}
for i, key in ipairs(KEYS) do
  reply[i] = merge(key, unpack(ARGV, 4 * i - 3, 4 * i))
end
return reply
