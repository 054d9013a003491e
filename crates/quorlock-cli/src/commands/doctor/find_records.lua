-- Searches the first keys of the database for a completion record. The script is read-only.
--
-- Reply: `yes`, `no`, or `unknown` if the search could not cover all keys.

local page = redis.pcall('SCAN', '0', 'MATCH', 'quorlock:done:*', 'COUNT', '2000')
if page.err then
  return 'unknown'
end
for _, key in ipairs(page[2]) do
  -- A key without a run ID only marks a server that has lost its data (see `join.lua`).
  if string.sub(key, -1) ~= ' ' then
    return 'yes'
  end
end
return page[1] == '0' and 'no' or 'unknown'
