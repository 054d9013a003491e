-- Defines the value of a read lock's key. This is prepended to the scripts that use that value.
--
-- The value starts with `READERS`, in the position where an exclusive lock has the client's UUID.
-- One line of the form `EXPIRY VALUE` follows for each reader. `EXPIRY` is the Unix time in
-- milliseconds, by this node's clock, at which the lease expires. `VALUE` is the reader's lock value.
local READERS = '00000000-0000-0000-0000-000000000000'
-- The pattern for the part of a line that precedes its lock value.
local LINE_START = '(\n%d+ )'

local function reader_line(reader, expiry)
  return string.format('\n%.0f %s', expiry, reader)
end

local function server_time()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

