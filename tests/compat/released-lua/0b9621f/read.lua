-- Acquires, extends or repairs a lock for reading: on all of its keys, or on none. Never shortens a lease.
--
-- KEYS     the lock keys; to acquire, then their bars (see `hold_back.lua`); with ARGV[4], then the key of the membership record
-- ARGV[1]  token
-- ARGV[2]  TTL in milliseconds
-- ARGV[3]  `acquire`; `extend`, which needs the lease to be there; or `repair`, which does not, and is sent only after a quorum has
--          extended the lease in the same round
-- ARGV[4]  only to acquire, and only where the membership record has to be compared: its value as the client knows it
--
-- Returns  { 1, left }   the lease holds every key, for at least the TTL; `left` is the smallest time that it had left before
--          { 0, ms }     to acquire: a writer waits, so no new reader is let in for so long; nothing was changed
--          { 0, -2 }     to extend: the lease is missing on at least one key; nothing was changed
--          { -1, -2 }    another client holds a key alone; nothing was changed
--          { -2, 0 }     the membership record or the server process has changed; nothing else was done

local is_new = ARGV[3] == 'acquire'
local locks = (ARGV[4] and #KEYS - 1 or #KEYS) / (is_new and 2 or 1)
if ARGV[4] and not is_same_process(KEYS[#KEYS], ARGV[4]) then
  return { -2, 0 }
end

local sets, barred, missing, least = {}, 0, false, math.huge
for i = 1, locks do
  local till, set = lease_of(KEYS[i], ARGV[1], is_new)
  if till == false then
    return { -1, -2 }
  end
  till = till and till > now and till or nil
  if is_new and not till then
    barred = math.max(barred, string.match(redis.call('GET', KEYS[locks + i]) or '0', '%d+') - now)
  end
  missing = missing or (not till and ARGV[3] == 'extend')
  least = math.min(least, (till or now) - now)
  sets[i] = { set, math.max(till or 0, now + ARGV[2]) }
end
if missing then
  return { 0, -2 }
elseif barred > 0 then
  return { 0, barred }
end

for i = 1, locks do
  sets[i][1](sets[i][2])
end
return { 1, least }
