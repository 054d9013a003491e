-- Repairs a held lock on a node that lacks some of its keys, by setting those keys again. The
-- script is sent only after a quorum has renewed the lock in the same round, and its reply never
-- counts toward a quorum.
--
-- KEYS     the lock keys, followed by their fence counters if the lock is fenced
-- ARGV[1]  the lock value
-- ARGV[2]  the TTL in milliseconds
-- ARGV[3]  fenced locks only: the fencing token
-- ARGV[4]  fenced locks only: how long to keep the counters, in milliseconds
--
-- Reply:
--   1  Repaired. Every key holds the lock value for at least the TTL.
--   0  Denied, because at least one key holds a different value. Nothing was changed.

local locks = ARGV[3] and #KEYS / 2 or #KEYS
local missing, held = {}, {}
for i = 1, locks do
  local value = value_of(KEYS[i])
  if value == false then
    missing[#missing + 1] = KEYS[i]
  elseif value ~= ARGV[1] then
    return 0
  else
    held[#held + 1] = KEYS[i]
  end
end
if not set_all(missing, #missing) then
  return 0
end

local ttl = tonumber(ARGV[2])
for _, key in ipairs(held) do
  if redis.call('PTTL', key) < ttl then
    redis.call('PEXPIRE', key, ARGV[2])
  end
end
raise_counters(locks, ARGV[3], ARGV[4])
return 1
