-- Reads completion records, latest runs and fencing counters.
--
-- KEYS     the records
-- ARGV[1]  the length of the longest valid value
--
-- Reply: two strings for each key. The first is its expiry, `missing` or `damaged`, and the second is
-- its value.

local reply = {}
for i, key in ipairs(KEYS) do
  local value = read('GET', key)
  if value == nil or value and #value > tonumber(ARGV[1]) then
    reply[2 * i - 1], reply[2 * i] = 'damaged', ''
  else
    reply[2 * i - 1], reply[2 * i] = expiry_of(key), value or ''
  end
end
return reply
