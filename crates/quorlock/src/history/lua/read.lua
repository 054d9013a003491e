-- Reads the newest entries of a job's history, and its latest success. See `write.lua` for the
-- layout.
--
-- KEYS[1]  the job's history
-- ARGV[1]  the number of entries to read
--
-- Reply: the node's time in milliseconds, followed by two arrays of alternating members and scores.

local time = redis.call('TIME')
return {
  time[1] * 1000 + math.floor(time[2] / 1000),
  redis.call('ZRANGE', KEYS[1], '-inf', '0', 'BYSCORE', 'LIMIT', '0', '1', 'WITHSCORES'),
  redis.call('ZRANGE', KEYS[1], '+inf', '(0', 'BYSCORE', 'REV', 'LIMIT', '0', ARGV[1], 'WITHSCORES'),
}
