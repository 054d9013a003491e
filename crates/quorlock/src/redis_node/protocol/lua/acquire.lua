-- Acquires an exclusive lock by setting either all of its keys or none of them.
--
-- A lock on a single resource normally uses `SET key value NX PX ttl` instead. It needs this script
-- only if the membership record must be checked along with the acquire.
--
-- KEYS     the lock keys, followed by the key of the membership record if ARGV[3] is not empty
-- ARGV[1]  the lock value
-- ARGV[2]  the TTL in milliseconds
-- ARGV[3]  optional: the membership record that the client expects
-- ARGV[4]  optional: `record-only` (see `same_process.lua`), or a count (see `evicted.lua`)
--
-- Reply:
--    1  Granted. Every key holds the lock value.
--    0  Denied, because at least one key exists. Nothing was changed.
--   -2  The server may have lost a lock. The keys may have been set, so the client releases them.

local has_record = ARGV[3] and ARGV[3] ~= ''
local locks = has_record and #KEYS - 1 or #KEYS
if has_record and not is_same_process(KEYS[#KEYS], ARGV[3]) then
  return -2
end
if locks > 1 and redis.call('EXISTS', unpack(KEYS, 1, locks)) > 0 then
  return 0
end
if not set_all(KEYS, locks) then
  return 0
end
return ARGV[3] and has_evicted(ARGV[3]) and -2 or 1
