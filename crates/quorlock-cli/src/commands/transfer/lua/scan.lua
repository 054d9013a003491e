-- Returns one page of the keys that may be records.
--
-- KEYS[1]  the key of the membership record, which is only there to route the script
-- ARGV[1]  the cursor
-- ARGV[2]  the number of keys to examine
-- ARGV[3]  the length beyond which a key is ignored
-- ARGV[4]  and later arguments: the strings with which the keys of records start
--
-- Reply: the next cursor, followed by the keys.

local page = redis.call('SCAN', ARGV[1], 'MATCH', 'quorlock:*', 'COUNT', ARGV[2])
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
