-- Removes outdated copies for `join.lua`. See `copy_format.lua` for the copies.

local copies_key = unused_key .. ':copies'

local function has_copies()
  return redis.pcall('EXISTS', copies_key) == 1 or redis.pcall('EXISTS', unused_key .. HISTORY_SET) == 1
end

-- Returns the first member of the set of copies and its score, or an error if this user cannot keep
-- copies. As in `force_set`, the writes have no effect.
local function first_copy()
  local reply
  for _, words in ipairs({ { 'ZREM', ' ' }, { 'ZADD', 'XX', 0, ' ' }, { 'ZRANK', '' }, { 'ZRANGE', 0, 0, 'WITHSCORES' } }) do
    reply = redis.pcall(words[1], copies_key, unpack(words, 2))
    if type(reply) == 'table' and reply.err then
      break
    end
  end
  return reply
end

-- Returns how many members of `set` have a lower score. The documented permissions allow only `ZRANGE`,
-- which selects by score only since Redis 6.2.
local function rank_of(set, score)
  redis.call('ZADD', set, score, ' ')
  local rank = redis.call('ZRANK', set, ' ')
  redis.call('ZREM', set, ' ')
  return rank
end

-- The most members that one step of a check handles. This is even, so that no copy is split. They are read
-- one at a time, because a long reply would stay in the server's memory until Lua collects it.
local PAGE = 5000

-- Removes a page of the members whose scores are at least `min` and less than `max`.
local function remove_page(set, min, max)
  local first = rank_of(set, min)
  for _ = 1, math.min(rank_of(set, max) - first, PAGE) do
    redis.call('ZREM', set, redis.call('ZRANGE', set, first, first)[1])
  end
end

-- Makes a page of the copies of locks expire by the time `latest`. Other copies can fill a page, so it is
-- chosen at random.
local function shorten_locks(latest)
  local first, after = rank_of(copies_key, (latest + 1) / 1000), rank_of(copies_key, FIRST_RECORD_SCORE)
  first = first + time[2] % math.max(math.ceil((after - first) / PAGE), 1) * PAGE
  for rank = first, math.min(first + PAGE, after) - 1 do
    local member = redis.call('ZRANGE', copies_key, rank, rank)[1]
    if not string.find(member, '^%d+:quorlock:') then
      redis.call('ZADD', copies_key, latest / 1000, member)
    end
  end
end

-- Removes copies that are of no use, because the server cannot evict them, and requests may have stopped.
local function sweep_copies(are_locks_copied)
  if has_copies() and not first_copy().err then
    for _, set in ipairs({ copies_key, unused_key .. HISTORY_SET }) do
      if has_expiry(set) then
        -- With an expiry, a `volatile` policy could evict the set. Restricted users lack this command.
        redis.pcall('PERSIST', set)
      end
    end
    -- Version 0.3.0 copies a long hold for its whole length. While clients keep no copies of locks, a
    -- release leaves its copy, which must not return at a later eviction.
    shorten_locks(are_locks_copied and now + max_ttl or now - 1)
    remove_page(copies_key, 0, now / 1000)
    remove_page(copies_key, FIRST_RECORD_SCORE, now)
    remove_page(unused_key .. HISTORY_SET, FIRST_RECORD_SCORE, now)
  end
end

