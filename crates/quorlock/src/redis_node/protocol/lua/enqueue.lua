-- Adds a client to the wait queue of a lock, or refreshes its existing entry. The queue only
-- decides which client tries next. It never decides which client holds the lock.
--
-- The queue's key stores the numbers of the first and last entries. Each entry is a separate key,
-- named by appending its number to the queue's key, and stores the client's lock value. A request
-- therefore normally touches only a few entries. An entry disappears when its client removes it or
-- fails to refresh it in time.
--
-- KEYS[1]  the key of the queue
-- ARGV[1]  the lock value that identifies the client's entry
-- ARGV[2]  the TTL of the entry in milliseconds
-- ARGV[3]  the client's entry number, or 0 to add an entry at the end
--
-- Reply: { entry, ahead, nearest, second }
--   entry    the client's entry number, which is new if its old entry was lost
--   ahead    the number of entries ahead of it. Values above two are an upper bound.
--   nearest  the number of the closest entry ahead of it, or 0
--   second   the number of the second closest entry ahead of it, or 0

local queue, entry, ttl = KEYS[1], tonumber(ARGV[3]), tonumber(ARGV[2])
local first, last = string.match(redis.call('GET', queue) or '1 0', '^(%d+) (%d+)$')
first, last = tonumber(first), tonumber(last)

if redis.call('GET', queue .. entry) ~= ARGV[1] then
  entry = last + 1
end
local left, ahead = redis.call('PTTL', queue .. entry), {}
for other = entry - 1, first, -1 do
  if redis.call('EXISTS', queue .. other) == 1 then
    ahead[#ahead + 1] = other
    if #ahead == 2 then
      break
    end
  end
end
local count = #ahead
if count < 2 then
  first = math.max(first, ahead[1] or entry)
elseif first < ahead[2] then
  count = entry - first
end

-- Every write notifies the clients that watch this entry, so refresh it only once a third of its
-- TTL has passed.
if left < ttl * 2 / 3 then
  redis.call('SET', queue .. entry, ARGV[1], 'PX', ttl)
end
redis.call('SET', queue, first .. ' ' .. math.max(last, entry), 'PX', ttl)
return { entry, count, ahead[1] or 0, ahead[2] or 0 }
