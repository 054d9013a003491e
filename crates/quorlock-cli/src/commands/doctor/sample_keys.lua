-- Samples the keys in the database to find out whether another application uses the server. The
-- script is read-only, and does not return any key names or values.
--
-- KEYS[1]  the key of the membership record
--
-- Reply: { own, foreign }, the number of sampled keys that belong to quorlock and the number that
-- cannot belong to it. Any other key expires within `max_ttl` or starts with a client ID, so it could
-- be either a lock or application data, and is not counted.

local record = redis.call('GET', KEYS[1])
local max_ttl = tonumber(string.match(record or '', '^[12] %S+ %d+ (%d+) ')) or math.huge
local page = redis.pcall('SCAN', '0', 'COUNT', '200')
if page.err then
  return { record and 1 or 0, 0 }
end
-- `hold_at_least` can keep a lock for longer than `max_ttl`.
local function may_be_lock(key)
  local start = redis.pcall('GETRANGE', key, '0', '36')
  return type(start) == 'string' and #start == 37 and string.find(start, '^%x+%-[%x%-]+[:\n]$')
end
local own, foreign = 0, 0
for _, key in ipairs(page[2]) do
  if string.find(key, '^quorlock:') then
    own = own + 1
  else
    local ttl = redis.pcall('PTTL', key)
    if type(ttl) == 'number' and (ttl == -1 or ttl > max_ttl and not may_be_lock(key)) then
      foreign = foreign + 1
    end
  end
end
return { own, foreign }
