-- Lists the jobs whose history has not expired.
--
-- KEYS[1]  the job index
-- ARGV[1]  the largest number of names to return
--
-- Reply: an array of names.

return redis.call('ZRANGE', KEYS[1], redis.call('TIME')[1] .. '000', '+inf', 'BYSCORE', 'LIMIT', '0', ARGV[1])
