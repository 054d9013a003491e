-- Samples the keys of the database to find out whether another application uses the server.
-- Changes nothing, and returns no names or values.
--
-- KEYS[1]  the key of the membership record
--
-- Returns { own, foreign }: how many sampled keys belong to quorlock, and how many cannot. A key
-- that expires within `max_ttl` could be either a lock or application data, so it is not counted.

local record = redis.call('GET', KEYS[1])
local max_ttl = tonumber(string.match(record or '', '^1 %S+ %d+ (%d+) ')) or math.huge
local page = redis.pcall('SCAN', '0', 'COUNT', '200')
if page.err then
  return { record and 1 or 0, 0 }
end
local own, foreign = 0, 0
for _, key in ipairs(page[2]) do
  if string.find(key, '^quorlock:') then
    own = own + 1
  else
    local ttl = redis.pcall('PTTL', key)
    if type(ttl) == 'number' and (ttl == -1 or ttl > max_ttl) then
      foreign = foreign + 1
    end
  end
end
return { own, foreign }
