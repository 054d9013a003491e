-- A helper function that is prepended to the scripts that compare values.
--
-- Returns the value of `key`, false if the key does not exist, or a table if the key is not a
-- string and must therefore belong to another program. Any other error, such as a missing ACL
-- permission, leaves the key's state unknown and aborts the script.
local function value_of(key)
  local value = redis.pcall('GET', key)
  if type(value) == 'table' and value.err and not string.find(value.err, 'WRONGTYPE', 1, true) then
    error(value.err, 0)
  end
  return value
end

