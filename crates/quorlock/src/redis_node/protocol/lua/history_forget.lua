-- Deletes a job's history.
--
-- KEYS[1]  the job's history
-- KEYS[2]  the job index
-- ARGV[1]  the job's name
--
-- Reply: 0 if the node did not know the job, otherwise a positive number.

return redis.call('ZREM', KEYS[2], ARGV[1]) + redis.call('DEL', KEYS[1])
