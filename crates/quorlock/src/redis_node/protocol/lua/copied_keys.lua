-- Lists one page of the keys that have copies, whether or not they have been evicted.
--
-- KEYS[1]  the set of copies
-- ARGV[1]  the string with which the keys must start
-- ARGV[2]  the rank of the first member to examine
-- ARGV[3]  the rank of the last one
--
-- Reply: the number of members that were examined, followed by the keys. A user who cannot read the set
-- finds none.

local members = redis.pcall('ZRANGE', KEYS[1], ARGV[2], ARGV[3], 'WITHSCORES')
local reply, now = { tostring(#members / 2) }, server_time()
for i = 1, #members, 2 do
  local length, key = string.match(members[i], '^(%d+):(.*)$')
  local is_name = key and #key == tonumber(length)
  if is_name and string.sub(key, 1, #ARGV[1]) == ARGV[1] and expiry_of_score(members[i + 1]) > now then
    reply[#reply + 1] = key
  end
end
return reply
