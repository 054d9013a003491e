-- Lists one page of the jobs whose history has not expired.
--
-- Pages are ordered by name, because a job's place in the index changes with each of its attempts.
--
-- KEYS[1]  the job index
-- ARGV[1]  the largest number of jobs to consider
-- ARGV[2]  the number of names in a full page
-- ARGV[3]  the last name of the previous page, if there is one
--
-- Reply: an array of names.

local now = redis.call('TIME')[1] .. '000'
local names = {}
for _, name in ipairs(redis.call('ZRANGE', KEYS[1], now, '+inf', 'BYSCORE', 'LIMIT', '0', ARGV[1])) do
  if not ARGV[3] or name > ARGV[3] then
    names[#names + 1] = name
  end
end
table.sort(names)
for place = #names, ARGV[2] + 1, -1 do
  names[place] = nil
end
return names
