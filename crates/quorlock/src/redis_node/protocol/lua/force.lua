-- Deletes a lock for `quorlock release --force`, but only if it is still held by one of the
-- clients that were shown to the user.
--
-- KEYS[1]  The lock's key.
-- ARGV     The client IDs. An empty ID stands for a client of another lock library, and matches
--          any value. An exclusive lock's value starts with the ID. A read lock's value has a
--          line of the form `EXPIRY ID:...` for each reader, except for those in the sorted set
--          that `readers.lua` describes. A line with the nil UUID stands for them.
--
-- Returns 1 if the key was deleted, otherwise 0. A key without an expiry is not a lock, and is
-- never deleted.

if redis.call('PTTL', KEYS[1]) < 0 then
  return 0
end
local value = redis.call('GET', KEYS[1])
if string.find(value, '\n%d+ 00000000%-0000%-0000%-') then
  local members = redis.pcall('ZRANGE', 'quorlock:queue:' .. KEYS[1] .. ':reader-set', 0, -1)
  value = value .. '\n0 ' .. table.concat(members, '\n0 ')
end
for _, client in ipairs(ARGV) do
  if string.sub(value, 1, #client) == client or string.find(value, '\n%d+ ' .. string.gsub(client, '%-', '%%-') .. ':') then
    return redis.call('DEL', KEYS[1])
  end
end
return 0
