-- Starts tracking keys for a waiting client, so that the server notifies it when they change. The
-- call must directly follow `CLIENT CACHING YES`.
--
-- The server removes a tracking entry only when its key changes, even if the client has
-- disconnected. The client therefore passes only keys that had an expiry a moment ago. If a key has
-- disappeared since then, it might never change again, so this script creates and deletes it to
-- remove the entry. Scripts are atomic, so no other client sees that key.
--
-- KEYS     the keys to track
-- ARGV[1]  the index of the last byte to read from each value
-- ARGV[2]  optional: the ID of the queue that the client waits in. A holder that did not have to
--          wait knows nothing about that queue, so the script tells it (`Notice` in `notice.rs`).
--          Its next call then joins the queue instead of taking the lock again.
-- ARGV[3:] the IDs of the clients that held the keys as writers a moment ago. They are notified even
--          if they have released the keys since, because they may be about to take them again.
--
-- Reply: an array with the beginning of each value, or an empty string for a missing key.

-- This covers the readers that have a line in the value (see `readers.lua`). Only they can have been
-- the last writer, so only they could keep the lock forever by downgrading it again and again.
local READERS_END = 2047

local function tell(client)
  redis.pcall('PUBLISH', 'quorlock:' .. client, 'wanted ' .. ARGV[2])
end

for i = 3, #ARGV do
  tell(ARGV[i])
end

local values = {}
for i = 1, #KEYS do
  values[i] = redis.call('GETRANGE', KEYS[i], '0', ARGV[1])
  if ARGV[2] and values[i] == READERS then
    for client in string.gmatch(redis.call('GETRANGE', KEYS[i], '0', READERS_END), '\n%d+ ([%x-]+):') do
      if client ~= READERS then
        tell(client)
      end
    end
  end
end
-- The writes come last because before Redis 7.2, every read in a script tracks all of the script's
-- keys.
for i = 1, #KEYS do
  local created = values[i] == '' and redis.pcall('SET', KEYS[i], '', 'NX', 'PX', '1')
  if created and created.ok then
    redis.pcall('DEL', KEYS[i])
  end
end
return values
