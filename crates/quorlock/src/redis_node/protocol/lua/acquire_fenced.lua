-- Acquires a fenced lock by setting either all of its keys or none of them. Each key has a fence
-- counter, and all of these counters are raised to the same number, which is higher than any of
-- them was before.
--
-- `SET NX` followed by `ZADD GT` would be cheaper for the server, but `ZADD` would also run after a
-- denial. Every denied client would then raise the counter, which would cost the next holder a
-- second round trip.
--
-- KEYS     the lock keys, then their fence counters, then the key of the membership record if
--          ARGV[5] is not empty
-- ARGV[1]  the lock value
-- ARGV[2]  the TTL in milliseconds
-- ARGV[3]  the proposed counter value, which is the client's Unix time in microseconds. The
--          counters are raised to at least this value, unless it is implausibly high.
-- ARGV[4]  how long to keep the counters, in milliseconds
-- ARGV[5]  optional: the membership record that the client expects
-- ARGV[6]  optional: `record-only` (see `same_process.lua`), or a count (see `evicted.lua`)
--
-- Reply, unless `acquire_fenced_fast_path.lua` has already returned:
--   { 1, counter }  Granted. Every key holds the lock value, and every counter is `counter`.
--   { 0, 0 }        Denied, because at least one key exists. Nothing was changed.
--   { -2, 0 }       The server may have lost a lock. Nothing was written.
--   an error        A counter cannot be raised. No lock key was set.

local has_record = ARGV[5] and ARGV[5] ~= ''
local locks = math.floor(#KEYS / 2)
if has_record and not is_same_process(KEYS[#KEYS], ARGV[5]) then
  return { -2, 0 }
end
if redis.call('EXISTS', unpack(KEYS, 1, locks)) > 0 then
  return { 0, 0 }
end
if ARGV[5] and has_evicted(ARGV[5]) then
  return { -2, 0 }
end

local counter = 0
for i = locks + 1, 2 * locks do
  local before = value_of(KEYS[i])
  if before then
    local number = type(before) == 'string' and string.match(before, '^%d+$') and tonumber(before)
    -- Lua represents integers exactly only up to 2^53.
    if not number or number >= 9007199254740991 then
      return redis.error_reply('FENCE invalid or exhausted fence counter: ' .. KEYS[i])
    end
    counter = math.max(counter, number)
  end
end
-- A client whose clock is far ahead must not use up the numbers that later holders need. The
-- proposal is therefore accepted only if it is at most a minute ahead of the highest counter, or at
-- most a day ahead of this node's clock. `TIME` costs as much as a `SET`, so it is called only if
-- the first check fails.
local proposal, is_plausible = tonumber(ARGV[3]), true
if proposal > counter + 60000000 then
  local time = redis.pcall('TIME')
  if time.err then
    return redis.error_reply('NOPERM fencing tokens require permission to run TIME')
  end
  is_plausible = proposal <= (time[1] + 86400) * 1000000
end
counter = math.max(counter + 1, is_plausible and proposal or 0)

-- Write the counters first. That can fail, and an error must not leave a lock behind.
for i = locks + 1, 2 * locks do
  set_counter(KEYS[i], string.format('%.0f', counter), ARGV[4])
end
if not set_all(KEYS, locks) then
  return { 0, 0 }
end
return { 1, counter }
