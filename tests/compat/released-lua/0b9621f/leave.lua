-- Releases a lock for reading, or what an attempt to acquire one may have left: ends the lease on each key, and leaves the other
-- readers alone. With ARGV[2] the lease ends only then, since the lock was requested with `hold_at_least`.
--
-- KEYS     the lock keys
-- ARGV[1]  token
-- ARGV[2]  only for such a lock: how many milliseconds the lease may still last. It never lasts longer than before
--
-- Returns { ended, others, persistent, holder }: the numbers of keys on which the lease has ended, of keys that another client holds
-- alone, and of those among the latter that never expire; and who holds the first of them, as in `release.lua`

local ended, others, persistent, holder = 0, 0, 0, nil
for i = 1, #KEYS do
  -- Also if the lease is over just now: the key may still be there, and a clock that is set back would keep it.
  local till, set = lease_of(KEYS[i], ARGV[1])
  if till then
    local last = ARGV[2] and math.min(till, now + ARGV[2]) or 0
    set(last > now and last or 0)
    ended = ended + 1
  elseif till == false then
    others = others + 1
    local value = set
    holder = holder or type(value) == 'string' and string.sub(value, 1, 36) or ''
    if redis.call('PTTL', KEYS[i]) == -1 then
      persistent = persistent + 1
    end
  end
end
return { ended, others, persistent, holder }
