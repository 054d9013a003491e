-- Runs a reader script for the tests in `scripts.rs`, which define these names before this file:
--
--   run(redis, ARGV)  the script
--   denied            a command that fails as if the user lacked permission to run it
--
-- The last argument is the time that the script sees, in microseconds. Both keys are kept from
-- expiring by the server's own clock.
--
-- Reply: { { reply, value, ttl, set_ttl }, cost }
--   reply    the script's reply
--   value    the value of the lock key afterward, or an empty string
--   ttl      the TTL of the lock key afterward
--   set_ttl  the TTL that the script gave to the sorted set, or 0
--   cost     the number of arguments and reply elements of the script's commands, plus their bytes

local micros, cost, set_ttl = table.remove(ARGV), 0, 0

local function count(item)
  cost = cost + 1 + (type(item) == 'string' and #item or 0)
  for _, element in ipairs(type(item) == 'table' and item or {}) do
    count(element)
  end
  return item
end

local function try(command, key, ...)
  if command == 'TIME' then
    return { 0, micros }
  elseif command == denied then
    return { err = 'NOPERM the test denies this command' }
  end
  local words = count({ command, key, ... })
  if command == 'PEXPIRE' and key ~= KEYS[1] and tonumber(words[3]) > 0 then
    set_ttl, words[3] = tonumber(words[3]), 3600000
  end
  return count(redis.pcall(unpack(words)))
end

local function call(...)
  local reply = try(...)
  if type(reply) == 'table' and reply.err then
    error(reply.err, 0)
  end
  return reply
end

local reply = run({ call = call, pcall = try }, ARGV)
local value, ttl = redis.call('GET', KEYS[1]) or '', redis.call('PTTL', KEYS[1])
redis.call('PEXPIRE', KEYS[1], 3600000)
return { { type(reply) == 'table' and reply or { reply }, value, ttl, set_ttl }, cost }
