-- Releases an exclusive lock, or rolls back a failed attempt to acquire one, by deleting only the
-- keys that hold the lock value. This script is used whenever neither the server's native
-- compare-and-delete command nor `release_together.lua` applies.
--
-- KEYS     the lock keys
-- ARGV[1]  the lock value
--
-- Reply: 1 if the lock has a single key and that key was deleted. Otherwise the reply is
-- `{ deleted, others, persistent, holder }`. Missing keys are not counted.
--   deleted     the number of keys that were deleted
--   others      the number of keys that hold a different value
--   persistent  how many of the `others` have no expiry
--   holder      the first 36 bytes (the length of a client UUID) of the first of the `others`, or
--               an empty string if that key is not a string. It is omitted if `others` is 0.

-- Fast path for the common case.
if #KEYS == 1 and redis.pcall('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end

local deleted, others, persistent, holder = 0, 0, 0, nil
for i = 1, #KEYS do
  local value = value_of(KEYS[i])
  if value == ARGV[1] then
    deleted = deleted + redis.call('DEL', KEYS[i])
  elseif value ~= false then
    others = others + 1
    holder = holder or type(value) == 'string' and string.sub(value, 1, 36) or ''
    if redis.call('PTTL', KEYS[i]) == -1 then
      persistent = persistent + 1
    end
  end
end
return { deleted, others, persistent, holder }
