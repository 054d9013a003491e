-- Precedes the scripts for readers, behind `value_of.lua`.
--
-- The value of a lock key that readers share is a line `READERS`, and for each reader a line `until token`: until when its lease
-- lasts, by this node's clock, in milliseconds since 1970. `READERS` stands where any other lock has the client's UUID.
local READERS = '00000000-0000-0000-0000-000000000000'
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Returns until when each token reads, or false if the key is held by one client alone; then the value.
local function readers_of(key)
  local value, readers = value_of(key), {}
  if value and (type(value) ~= 'string' or string.sub(value, 1, 36) ~= READERS) then
    return false, value
  end
  for till, token in string.gmatch(value or '', '\n(%d+) ([^\n]+)') do
    if tonumber(till) > now then
      readers[token] = tonumber(till)
    end
  end
  return readers, value
end

-- Sets the key to these readers, for as long as the last of them reads. Deletes it if there is none.
local function write_readers(key, readers)
  local last, lines = 0, { READERS }
  for token, till in pairs(readers) do
    last = math.max(last, till)
    lines[#lines + 1] = string.format('%.0f %s', till, token)
  end
  if last == 0 then
    return redis.call('DEL', key)
  end
  redis.call('SET', key, table.concat(lines, '\n'), 'PX', string.format('%.0f', last - now))
end

