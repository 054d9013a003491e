-- Adds an entry to a job's history, and keeps the history and the job index within their bounds.
--
-- A history is a sorted set. An entry's score is the time at which its attempt started, on this
-- node's clock, so the order does not depend on the hosts' clocks. The latest success is also
-- stored as `=ENTRY` with the negated score, where trimming does not reach it. An attempt without a
-- schedule displaces neither a scheduled success nor the newest scheduled attempts. The index is a
-- sorted set of job names, each scored with the time at which its history expires.
--
-- KEYS[1]  the job's history
-- KEYS[2]  the job index
-- ARGV[1]  the job's name
-- ARGV[2]  the entry
-- ARGV[3]  the entry that it replaces because the attempt has ended, otherwise empty
-- ARGV[4]  the milliseconds since the attempt started
-- ARGV[5]  `success` if the attempt has succeeded, otherwise empty
-- ARGV[6]  the minimum time for which to keep the history, in milliseconds
-- ARGV[7]  the number of entries to keep
-- ARGV[8]  the size of the index at which this job is no longer added to it
-- ARGV[9]  the number of scheduled attempts that are never trimmed
--
-- Reply: 1, or an error if the index is full.

local history, index = KEYS[1], KEYS[2]
local name, entry, replaced = ARGV[1], ARGV[2], ARGV[3]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Every kind of command is used before the first `ZADD`, so that a missing ACL permission cannot
-- leave a key without its bounds.
local ttl = math.max(tonumber(ARGV[6]), redis.call('PTTL', history))
local index_ttl = math.max(ttl, redis.call('PTTL', index))
local function set_expiry()
  redis.call('PEXPIRE', history, integer(ttl))
  redis.call('PEXPIRE', index, integer(index_ttl))
end

remove_range(index, '-inf', integer(now), 'BYSCORE', 'LIMIT', '0', '100')
if not has_room(index, name, ARGV[8]) then
  return redis.error_reply('ERR the history already has ' .. ARGV[8] .. ' jobs')
end
set_expiry()

local score = tonumber(redis.call('ZSCORE', history, replaced))
if not score then
  score = now - ARGV[4]
  -- A new attempt comes last even if this node's clock has been set back.
  local newest = tonumber(redis.call('ZRANGE', history, '-1', '-1', 'WITHSCORES')[2])
  if replaced == '' and newest then
    score = math.max(score, newest + 1)
  end
end
redis.call('ZREM', history, replaced)

redis.call('ZADD', history, integer(score), entry)
redis.call('ZADD', index, integer(now + ttl), name)
set_expiry()
if ARGV[5] == 'success' then
  local previous = redis.call('ZRANGE', history, '-inf', '0', 'BYSCORE', 'LIMIT', '0', '1')[1]
  if is_scheduled(entry) or not is_scheduled(previous or '') then
    remove_range(history, '-inf', '0', 'BYSCORE')
    redis.call('ZADD', history, integer(-score), '=' .. entry)
  end
end

trim(history, tonumber(ARGV[7]), tonumber(ARGV[9]))
return 1
