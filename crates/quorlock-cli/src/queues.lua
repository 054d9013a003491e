-- Lists the unexpired entries of wait queues. It writes nothing, and reveals no secret.
--
-- KEYS  for each queue, its entries and their expiries (see `queue.lua` in the library)
--
-- Reply: for each entry, the index of its queue from 0, its client's ID, and the milliseconds for
-- which it has waited.

local time = redis.call('TIME')
local now = time[1] * 1000 + time[2] / 1000
local reply = {}
for i = 1, #KEYS, 2 do
  local entries = redis.call('ZRANGE', KEYS[i], 0, -1, 'WITHSCORES')
  for j = 1, #entries, 2 do
    local client = string.match(entries[j], '^([%x%-]+):')
    local expiry = tonumber(redis.call('ZSCORE', KEYS[i + 1], entries[j])) or 0
    if client and expiry > now then
      reply[#reply + 1] = { (i - 1) / 2, client, math.max(now - entries[j + 1] / 1000, 0) }
    end
  end
end
return reply
