-- Acquires an exclusive lock by setting either all of its keys or none of them.
--
-- A lock on a single resource normally uses `SET key value NX PX ttl` instead. It needs this script
-- only if the membership record must be checked along with the acquire.
--
-- KEYS     the lock keys, followed by the key of the membership record if ARGV[3] is present
-- ARGV[1]  the lock value
-- ARGV[2]  the TTL in milliseconds
-- ARGV[3]  optional: the membership record that the client expects
-- ARGV[4]  optional: `record-only` (see `same_process.lua`)
--
-- Reply:
--    1  Granted. Every key holds the lock value.
--    0  Denied, because at least one key exists. Nothing was changed.
--   -2  The membership record or the server process has changed. Nothing was written.

local locks = ARGV[3] and #KEYS - 1 or #KEYS
if ARGV[3] and not is_same_process(KEYS[#KEYS], ARGV[3]) then
  return -2
end
if locks > 1 and redis.call('EXISTS', unpack(KEYS, 1, locks)) > 0 then
  return 0
end
return set_all(KEYS, locks) and 1 or 0
