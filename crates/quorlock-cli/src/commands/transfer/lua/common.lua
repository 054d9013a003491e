-- Helper functions that are prepended to the scripts that read or merge records. An expiry is a Unix
-- time in milliseconds on the node's clock, or `never`.

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Returns the expiry of a key, or `missing`.
local function expiry_of(key)
  local left = redis.call('PTTL', key)
  if left < 0 then
    return left == -1 and 'never' or 'missing'
  end
  return string.format('%.0f', now + left)
end

-- Returns the milliseconds until an expiry. A missing key has no time left.
local function time_until(expiry)
  if expiry == 'never' then
    return math.huge
  end
  return expiry == 'missing' and 0 or expiry - now
end

-- Runs a command that only reads, and returns nil if the key has another type.
local function read(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  elseif string.find(reply.err, 'WRONGTYPE', 1, true) then
    return nil
  end
  -- Any other error must fail the script.
  return redis.call(...)
end

