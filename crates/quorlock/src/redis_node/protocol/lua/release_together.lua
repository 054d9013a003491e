-- Releases a batch of single-resource locks by deleting every key that still holds its lock value.
--
-- This takes half as much server time as running one script per lock. `MGET` would save a little
-- more, but would require another ACL permission.
--
-- KEYS  one key per lock
-- ARGV  the lock values, in the same order
--
-- Reply: 1 if every key held its lock value and was deleted. Otherwise the reply is an array with
-- one code per lock:
--   0  The key does not exist.
--   1  The key held the lock value and was deleted.
--   2  The key holds a different value.
--   3  The key could not be read, so its state is unknown.

local count, first = #KEYS, 1
while first <= count and redis.pcall('GET', KEYS[first]) == ARGV[first] do
  first = first + 1
end
if first > count then
  redis.call('DEL', unpack(KEYS))
  return 1
end

local held, results = {}, {}
for i = 1, count do
  local value = redis.pcall('GET', KEYS[i])
  if value == ARGV[i] then
    held[#held + 1] = KEYS[i]
    results[i] = 1
  elseif value == false then
    results[i] = 0
  elseif type(value) == 'table' and not string.find(value.err, 'WRONGTYPE', 1, true) then
    results[i] = 3
  else
    results[i] = 2
  end
end
if #held > 0 then
  redis.call('DEL', unpack(held))
end
return results
