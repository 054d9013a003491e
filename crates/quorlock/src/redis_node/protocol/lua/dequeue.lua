-- Gives up a client's place in the queue of those that wait for a lock. See `enqueue.lua`.
--
-- KEYS[1]  the queue
-- ARGV[1]  token
-- ARGV[2]  the number of the place, or 0 if the client has not learnt it
-- ARGV[3]  1 if those ahead do not count any more: the client has had the lock although they did not leave; else 0
--
-- Returns { deleted, 0, 0 }, as `release.lua`

local queue, place = KEYS[1], tonumber(ARGV[2])
local first, last = string.match(redis.call('GET', queue) or '1 0', '^(%d+) (%d+)$')
first, last = tonumber(first), tonumber(last)

local deleted = 0
for other = place > 0 and place or last, place > 0 and place or first, -1 do
  if redis.call('GET', queue .. other) == ARGV[1] then
    deleted = redis.call('DEL', queue .. other)
    break
  end
end

if ARGV[3] == '1' and deleted == 1 then
  -- Those ahead lose their places. Whoever of them is alive is notified, and takes a new one.
  for other = first, place - 1 do
    redis.call('DEL', queue .. other)
  end
end
while first <= last and redis.call('EXISTS', queue .. first) == 0 do
  first = first + 1
end
while first <= last and redis.call('EXISTS', queue .. last) == 0 do
  last = last - 1
end
if first > last then
  redis.call('DEL', queue)
else
  redis.call('SET', queue, first .. ' ' .. last, 'KEEPTTL')
end
return { deleted, 0, 0 }
