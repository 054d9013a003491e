-- Renews a held lock by resetting the TTL of either all of its keys or none of them. The script
-- never shortens a TTL.
--
-- KEYS     the lock keys, followed by their fence counters if the lock is fenced
-- ARGV[1]  the lock value
-- ARGV[2]  the TTL in milliseconds
-- ARGV[3]  fenced locks only: the fencing token
-- ARGV[4]  fenced locks only: how long to keep the counters, in milliseconds
--
-- Reply:
--   { 1, left }  Renewed. Every key holds the lock value. `left` is the smallest remaining TTL
--                before the renewal, in milliseconds.
--   { 0, -2 }    At least one key is missing, and none holds a different value. Nothing was
--                changed.
--   { -1, -2 }   At least one key holds a different value. Nothing was changed.
--
-- `SET IFEQ` cannot replace this script, because it could shorten the TTL that another renewal has
-- set, and it does not report the remaining time.

local locks = ARGV[3] and #KEYS / 2 or #KEYS
local missing = false
for i = 1, locks do
  local value = value_of(KEYS[i])
  if value == false then
    missing = true
  elseif value ~= ARGV[1] then
    return { -1, -2 }
  end
end
if missing then
  return { 0, -2 }
end

local ttl = tonumber(ARGV[2])
local least
for i = 1, locks do
  local left = redis.call('PTTL', KEYS[i])
  if not least or left < least then
    least = left
  end
  -- A renewal that arrives late or has a shorter TTL must not reduce the time that another renewal
  -- has guaranteed.
  if left < ttl then
    redis.call('PEXPIRE', KEYS[i], ARGV[2])
  end
end
raise_counters(locks, ARGV[3], ARGV[4])
return { 1, least }
