-- Returns one page of the keys that may be locks. It reads no values.
--
-- KEYS[1]  the key of the membership record, which is only there for a proxy to route the script
-- KEYS[2]  optionally, a key that never exists, so that a cluster rejects the script while it migrates
--          the slot. The scan would miss the keys that have moved.
-- ARGV[1]  the cursor
-- ARGV[2]  the pattern
-- ARGV[3]  the number of keys to examine
-- ARGV[4]  the prefix of quorlock's own keys, which are left out
-- ARGV[5]  the length of the longest lock key
--
-- Reply: the next cursor, followed by the keys. In a key, `%` and each byte outside ASCII are
-- written as `%` and two hexadecimal digits, because a key need not be UTF-8.

local function escape(byte)
  return string.format('%%%02x', string.byte(byte))
end

local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', ARGV[3])
local reply = { page[1] }
for _, key in ipairs(page[2]) do
  if #key <= tonumber(ARGV[5]) and string.sub(key, 1, #ARGV[4]) ~= ARGV[4] then
    reply[#reply + 1] = string.gsub(key, '[%%\128-\255]', escape)
  end
end
return reply
