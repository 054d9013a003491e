-- Releases a lock for reading, or what an attempt to acquire one may have left: ends the lease on each key, and leaves the other
-- readers alone.
--
-- KEYS     the lock keys
-- ARGV[1]  token
--
-- Returns { ended, others, persistent }: the numbers of keys on which the lease has ended, of keys that another client holds alone,
-- and of those among the latter that never expire

local ended, others, persistent = 0, 0, 0
for i = 1, #KEYS do
  local readers, value = readers_of(KEYS[i])
  if value == ARGV[1] then
    ended = ended + redis.call('DEL', KEYS[i])
  elseif not readers then
    others = others + 1
    if redis.call('PTTL', KEYS[i]) == -1 then
      persistent = persistent + 1
    end
  elseif value and string.find(value .. '\n', ' ' .. ARGV[1] .. '\n', 1, true) then
    -- Also if the lease is over just now: the key may still be there, and a clock that is set back would keep it.
    readers[ARGV[1]] = nil
    write_readers(KEYS[i], readers)
    ended = ended + 1
  end
end
return { ended, others, persistent }
