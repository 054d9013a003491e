-- Returns the name, value and remaining milliseconds of each key that matches the pattern ARGV[1].
-- One more entry has the number of all other keys as its value.

local keys = redis.call('KEYS', ARGV[1])
local reply = { { 'other keys', tostring(redis.call('DBSIZE') - #keys), -1 } }
for _, key in ipairs(keys) do
  local value
  if redis.call('TYPE', key).ok == 'zset' then
    value = table.concat(redis.call('ZRANGE', key, 0, -1, 'WITHSCORES'), '\n')
  else
    value = redis.call('GET', key)
  end
  reply[#reply + 1] = { key, value, redis.call('PTTL', key) }
end
return reply
