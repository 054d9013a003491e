-- Returns one page of the keys that may be records.
--
-- KEYS[1]  the key of the membership record, which is only there to route the script
-- ARGV[1]  the cursor
-- ARGV[2]  the number of keys to examine
-- ARGV[3]  the length beyond which a key is ignored
-- ARGV[4]  and later arguments: the strings with which the keys of records start
--
-- Reply: the next cursor, followed by the keys.

-- If the server has evicted keys, a negative cursor then pages through the library's set of copies
-- (`copies.lua`). It counts from the end, because the copies of locks come and go at the start.
local base, rank, page = string.gsub(KEYS[1], '^quorlock:marker:', 'quorlock:queue:'), tonumber(ARGV[1])
if rank >= 0 then
  page = redis.call('SCAN', ARGV[1], 'MATCH', 'quorlock:*', 'COUNT', ARGV[2])
  page[1] = page[1] == '0' and type(redis.pcall('GET', base .. ':evictions')) == 'string' and '-1' or page[1]
else
  local members = redis.call('ZRANGE', base .. ':copies', rank - ARGV[2] + 1, rank)
  page = { members[1] and tostring(rank - ARGV[2]) or '0', {} }
  for _, member in ipairs(members) do
    local length, key = string.match(member, '^(%d+):(.*)$')
    if key and #key == tonumber(length) and string.find(key, '^quorlock:') and redis.call('PTTL', key) == -2 then
      table.insert(page[2], key)
    end
  end
end
local reply, longest = { page[1] }, tonumber(ARGV[3])
for _, key in ipairs(page[2]) do
  for i = 4, #ARGV do
    if #key <= longest and string.sub(key, 1, #ARGV[i]) == ARGV[i] then
      reply[#reply + 1] = key
      break
    end
  end
end
return reply
