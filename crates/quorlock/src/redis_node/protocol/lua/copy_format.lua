-- Defines how copies of keys are stored. This is prepended to the scripts that use them.
--
-- The copies are in a sorted set, which has no expiry. A `volatile-*` policy never evicts it, and
-- an `allkeys-*` policy evicts all of it or nothing.
--
-- A copy consists of the members `LENGTH:KEY` and `LENGTH:KEY VALUE`. Both have the copy's expiry as
-- their score, so they are adjacent. The expiry is a Unix time in milliseconds for a job's record, and
-- in seconds for any other key. Records therefore come last, where they can be counted by their rank.
--
-- Once clients keep copies of locks, the first member is empty. Its score is the negated time at which
-- they began to.
local FIRST_RECORD_SCORE = 1e11
-- Records outlive their locks and could displace the cache, so only 10,000 of them have copies.
local MAX_RECORD_MEMBERS = 20000
-- The end of the key of a second set. Histories are stored in it like records, so that they are limited
-- too, but never displace the copy of a record.
local HISTORY_SET = ':history-copies'

local function expiry_of_score(score)
  score = tonumber(score)
  return score < FIRST_RECORD_SCORE and math.floor(score * 1000 + 0.5) or score
end

-- Returns whether `set` can lose a record: the eviction policy may evict all of it, or it has no room for
-- more records. The copies that were dropped expire before those that are left.
local function may_lose_records(set, policy, now)
  local last_place = redis.pcall('ZRANGE', set, -MAX_RECORD_MEMBERS, -MAX_RECORD_MEMBERS, 'WITHSCORES')
  local is_full = last_place.err or last_place[2] and tonumber(last_place[2]) > now
  return is_full or policy ~= 'noeviction' and not string.find(policy, '^volatile')
end

-- Returns whether the stored count of evictions (see `join.lua`) starts with a zero, which marks a
-- server whose clients keep copies of their locks. A client that keeps none takes the zero for a change
-- of the count, and overwrites it. So a mark that survives proves that all clients keep copies.
local function has_mark(count)
  return type(count) == 'string' and string.find(count, '^0%d') ~= nil
end

