-- Releases a lock whose `hold_at_least` time has not passed yet. Instead of being deleted, every
-- key that holds the lock value is set to expire when that time is up. The script never increases a
-- TTL, so it is safe to repeat.
--
-- KEYS     the lock keys
-- ARGV[1]  the lock value
-- ARGV[2]  the maximum remaining TTL in milliseconds
--
-- Reply: { kept, others, 0 }. Missing keys are not counted.
--   kept    the number of keys that hold the lock value
--   others  the number of keys that hold a different value

local kept, others = 0, 0
for i = 1, #KEYS do
  local value = value_of(KEYS[i])
  if value == ARGV[1] then
    kept = kept + 1
    local left = redis.call('PTTL', KEYS[i])
    -- The TTL is negative if another program has removed the expiry.
    if left < 0 or left > tonumber(ARGV[2]) then
      redis.call('PEXPIRE', KEYS[i], ARGV[2])
    end
  elseif value ~= false then
    others = others + 1
  end
end
return { kept, others, 0 }
