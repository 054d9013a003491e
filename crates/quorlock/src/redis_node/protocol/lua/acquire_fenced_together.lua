-- Acquires one or more fenced locks, each on a single resource and independently of the others. The
-- result for each lock is the same as with `acquire_fenced.lua`.
--
-- A lock needs only three commands, because the script writes first and checks afterward. If it
-- cannot decide a lock, it reverts those writes, and the client sends `acquire_fenced.lua` instead.
-- Scripts are atomic, so no client sees the reverted writes. Reverting assumes that a second `SET` of
-- a key succeeds if the first one did.
--
-- KEYS     for each lock, its key and its fence counter
-- ARGV[1]  how long to keep the counters, in milliseconds
-- ARGV[2:] for each lock, its lock value, its TTL in milliseconds and its proposed counter value
--
-- Reply: one code if there is one lock, or if all codes are 1. Otherwise, an array of the codes.
--    0  Denied, because the key exists. Nothing was changed.
--    1  Granted. The counter equals the proposal.
--    n  Granted. The proposal was too low or implausibly high, and the counter is now `n` (n > 1).
--   -1  Undecided. Nothing was changed.

-- An error must not abort the script and leave a key behind, so every command uses `pcall`.
local call, shortest_retention = redis.pcall, tonumber(ARGV[1])
local latest_plausible

-- See `acquire_fenced.lua` for the reason and the limits.
local function is_plausible(proposal, counter)
  if proposal <= counter + 60000000 then
    return true
  end
  if not latest_plausible then
    local time = call('TIME')
    latest_plausible = time.err and 0 or (time[1] + 86400) * 1000000
  end
  return proposal <= latest_plausible
end

-- Raises a counter, and returns the code for its lock.
local function count(counter, proposal_text)
  local left, retention = call('PTTL', counter), ARGV[1]
  -- quorlock always sets an expiry, so a counter without one was written by another program.
  if type(left) ~= 'number' or left == -1 then
    return -1
  elseif left > shortest_retention then
    -- Never shorten a counter's TTL, because an earlier holder's lock may last longer.
    retention = string.format('%.0f', left)
  end
  local before = call('SET', counter, proposal_text, 'PX', retention, 'GET')
  if type(before) == 'table' then
    return -1
  end
  local number, proposal = 0, tonumber(proposal_text)
  if before then
    number = string.find(before, '^%d+$') and tonumber(before)
  end
  if number and proposal > number and is_plausible(proposal, number) then
    return 1
  elseif number and number >= 1 and (proposal <= number or latest_plausible > 0) and number < 9007199254740991 then
    call('SET', counter, string.format('%.0f', number + 1), 'PX', retention)
    return number + 1
  elseif before then
    call('SET', counter, before, 'PX', string.format('%.0f', math.max(left, 1)))
  else
    call('DEL', counter)
  end
  return -1
end

local codes, are_all_one = {}, true
for i = 1, #KEYS / 2 do
  local key, code = KEYS[2 * i - 1], 0
  local set = call('SET', key, ARGV[3 * i - 1], 'NX', 'PX', ARGV[3 * i])
  if set and set.err then
    code = -1
  elseif set then
    code = count(KEYS[2 * i], ARGV[3 * i + 1])
    if code == -1 then
      call('DEL', key)
    end
  end
  codes[i], are_all_one = code, are_all_one and code == 1
end
return (are_all_one or #codes == 1) and codes[1] or codes
