-- Gives up a client's place in the queue of those that wait for a lock. See `enqueue.lua`.
--
-- KEYS[1]  the queue
-- ARGV[1]  token
-- ARGV[2]  the number of the place as the client last heard it, or 0
-- ARGV[3]  1 if those ahead do not count any more: the client has had the lock although they did not leave; else 0
--
-- Returns { deleted, 0, 0 }, as `release.lua`

local queue, place = KEYS[1], tonumber(ARGV[2])
local first, last = string.match(redis.call('GET', queue) or '1 0', '^(%d+) (%d+)$')
first, last = tonumber(first), tonumber(last)

local function delete_if_own(number)
  return redis.call('GET', queue .. number) == ARGV[1] and redis.call('DEL', queue .. number) == 1
end

local deleted = 0
if delete_if_own(place) then
  deleted = 1
  if ARGV[3] == '1' then
    -- Those ahead lose their places. Whoever of them is alive is notified, and takes a new one.
    for other = first, place - 1 do
      redis.call('DEL', queue .. other)
    end
  end
else
  -- A client that had lost its place gets a new one at the end, and may leave before it has read that number.
  for other = last, first, -1 do
    if delete_if_own(other) then
      deleted = 1
      break
    end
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
