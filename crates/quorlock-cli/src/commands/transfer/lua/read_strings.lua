-- Reads completion records, latest runs and fencing counters.
--
-- KEYS     the records
-- ARGV[1]  the length of the longest valid value
-- ARGV[2]  the set of copies (see the library's `copies.lua`)
--
-- Reply: two strings for each key. The first is its expiry, `missing` or `damaged`, and the second is
-- its value.

local reply = {}
for i, key in ipairs(KEYS) do
  local value = read('GET', key)
  local rank = value == false and tonumber(redis.pcall('ZRANK', ARGV[2], #key .. ':' .. key))
  if value == nil or value and #value > tonumber(ARGV[1]) then
    reply[2 * i - 1], reply[2 * i] = 'damaged', ''
  elseif rank then
    local member, expiry = unpack(redis.call('ZRANGE', ARGV[2], rank + 1, rank + 1, 'WITHSCORES'))
    reply[2 * i - 1] = tonumber(expiry) > now and string.format('%.0f', expiry) or 'missing'
    reply[2 * i] = string.sub(member, #(#key .. ':' .. key) + 2)
  else
    reply[2 * i - 1], reply[2 * i] = expiry_of(key), value or ''
  end
end
return reply
