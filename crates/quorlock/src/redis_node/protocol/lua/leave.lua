-- Releases a read lock, or rolls back a failed attempt to acquire one. The script ends this
-- reader's lease on each key and does not affect other readers.
--
-- KEYS     the lock keys
-- ARGV[1]  the lock value
-- ARGV[2]  optional, for `hold_at_least`: end the lease after this many milliseconds instead of
--          immediately. This never lengthens the lease.
--
-- Reply: 1 from the fast path, and otherwise { ended, others, persistent, holder }
--   ended       the number of keys on which this reader had a lease
--   others      the number of keys that hold something other than a read lock
--   persistent  how many of the `others` have no expiry
--   holder      the holder of the first of the `others`, as in `release.lua`

local ended, others, persistent, holder = 0, 0, 0, nil
for i = 1, #KEYS do
  local readers, value = readers_of(KEYS[i], ARGV[1])
  -- An expired entry is removed too, because it would count again if the clock were set back.
  if readers and readers.own then
    write_readers(KEYS[i], readers, ARGV[1], math.min(readers.own, now + (ARGV[2] or 0)))
    ended = ended + 1
  elseif not readers then
    others = others + 1
    holder = holder or type(value) == 'string' and string.sub(value, 1, 36) or ''
    if redis.call('PTTL', KEYS[i]) == -1 then
      persistent = persistent + 1
    end
  end
end
return { ended, others, persistent, holder }
