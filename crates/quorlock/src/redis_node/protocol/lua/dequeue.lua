-- Removes a client's entry from the wait queue of a lock. `enqueue.lua` describes the queue.
--
-- KEYS[1]  the key of the queue
-- ARGV[1]  the lock value that identifies the client's entry
-- ARGV[2]  the entry number that the client last received, or 0
-- ARGV[3]  1 to also evict all earlier entries, otherwise 0. The client passes 1 if it got the lock
--          although the clients ahead of it had not left the queue.
--
-- Reply: { deleted, 0, 0 }, where `deleted` is 1 if the client had an entry and 0 otherwise. This
-- is the same shape as the reply of `release.lua`.

local queue, entry = KEYS[1], tonumber(ARGV[2])
local first, last = string.match(redis.call('GET', queue) or '1 0', '^(%d+) (%d+)$')
first, last = tonumber(first), tonumber(last)

local function delete_if_own(number)
  return redis.call('GET', queue .. number) == ARGV[1] and redis.call('DEL', queue .. number) == 1
end

local deleted = 0
if delete_if_own(entry) then
  deleted = 1
  if ARGV[3] == '1' then
    -- Evicted clients that are still alive receive a notification and join the queue again.
    for other = first, entry - 1 do
      redis.call('DEL', queue .. other)
    end
  end
else
  -- A client whose entry was lost gets a new one at the end of the queue, and may leave before it
  -- has received the new number. Search for its entry from the end.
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
