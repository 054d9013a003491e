-- Adds a waiter to the wait queue of a lock, refreshes its entry, or removes it. The queue only
-- decides which waiter tries next. It never decides who holds the lock.
--
-- Each entry has its own expiry, which only its waiter can extend. The entries of dead clients
-- therefore disappear on time, however many other clients use the queue.
--
-- KEYS[1]  a sorted set of all entries, scored by when their calls began, in microseconds
-- KEYS[2]  the same for only the writers
-- KEYS[3]  a sorted set of all entries, scored by when they expire, in milliseconds
-- ARGV[1]  the entry, a lock value that starts with the client ID
-- ARGV[2]  the TTL of the entry in milliseconds, or 0 to remove it. Nothing follows a 0.
-- ARGV[3]  how long the call has waited, in microseconds
-- ARGV[4]  1 for a reader, 0 for a writer
-- ARGV[5]  1 if the previous reply put this entry at the front, otherwise 0
--
-- Reply: 1 after a removal, otherwise { front, others, left }
--   front   1 if the entry is first, or if it is a reader with no writer ahead of it, otherwise 0
--   others  1 if the queue has other entries, otherwise 0
--   left    the milliseconds until the first entry expires

local waiters, writers, expiries = KEYS[1], KEYS[2], KEYS[3]
local entry, ttl, is_reader = ARGV[1], tonumber(ARGV[2]), ARGV[4] == '1'
local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)

local function at(set, rank)
  return redis.call('ZRANGE', set, rank, rank)[1]
end

local function remove(...)
  for i = 1, 3 do
    redis.call('ZREM', KEYS[i], ...)
  end
end

-- Tells the client whose ID starts `value` to check its position; see `Notice` in `notice.rs`.
local function notify(value)
  local queue_id = string.match(waiters, '(%x+):%a+$')
  redis.call('PUBLISH', 'quorlock:' .. string.sub(value, 1, 36), 'moved ' .. queue_id)
end

local old_first = at(waiters, 0)

-- The limit bounds the cost of a request. If the first entry is still an expired one, `left` is 0,
-- which makes the client call again immediately.
local expired = redis.call('ZRANGE', expiries, '-inf', string.format('%.0f', now), 'BYSCORE', 'LIMIT', 0, 100)
if #expired > 0 then
  remove(unpack(expired))
end

if ttl == 0 then
  remove(entry)
else
  redis.call('ZADD', expiries, string.format('%.0f', now + ttl), entry)
  redis.call('PEXPIRE', expiries, ARGV[2])
  for _, set in ipairs(is_reader and { waiters } or { waiters, writers }) do
    redis.call('ZADD', set, 'NX', string.format('%.0f', micros - ARGV[3]), entry)
    redis.call('PEXPIRE', set, ARGV[2])
  end
end

local first = at(waiters, 0)
if first and first ~= old_first then
  if first ~= entry then
    notify(first)
  elseif old_first then
    -- This entry has displaced the first one.
    notify(old_first)
  end
end
if ttl == 0 then
  return 1
end

local rank = redis.call('ZRANK', waiters, entry)
local behind, is_front = at(waiters, rank + 1), rank == 0
if is_reader then
  local writer = at(writers, 0)
  is_front = not writer or rank < (redis.call('ZRANK', waiters, writer) or math.huge)
  -- Consecutive readers reach the front together. Each one tells the next.
  if is_front and ARGV[5] == '0' and behind and behind ~= writer then
    notify(behind)
  end
end

local expiry = tonumber(redis.call('ZSCORE', expiries, first))
if not expiry then
  -- Another program has deleted one of the sets. Nothing else would ever remove this entry.
  remove(first)
end
return { is_front and 1 or 0, (rank > 0 or behind) and 1 or 0, math.max((expiry or 0) - now, 0) }
