-- Replaces a membership record that has a different `max_ttl`, for `join.lua`.

-- Marks the record `old` for replacement. Returns the marked record and the milliseconds until it may be
-- replaced, which are not positive once that time has come.
--
-- Locks of the record's former users can last for the old `max_ttl`, so that is how long it takes. The mark is
-- a leading zero on `SINCE`, and an expiry of twice the old `max_ttl`. If a former user returns in the meantime,
-- it cancels the replacement: it rewrites the record without the zero, which also clears the expiry. If no
-- client returns at all, the record expires and the next client writes a new one. In a group, former users may
-- get locks from the previous primary during the pause.
--
-- `since` has the zero if the record has a mark that counts.
local function mark_for_takeover(old, old_process, since, old_max_ttl, nodes, old_epoch)
  local left = redis.call('PTTL', KEYS[1])
  -- An expiry without the leading zero comes from another program, and is not a mark.
  if left < 0 or not string.find(since, '^0%d') then
    left = 2 * old_max_ttl + pause
    old = string.format('%s %s 0%s %s %s%s', version, old_process, since, old_max_ttl, nodes, old_epoch)
    redis.call('SET', KEYS[1], old, 'PX', string.format('%.0f', left))
  end
  return old, left - old_max_ttl
end

