-- A helper function that is prepended to the scripts that read `INFO`.
--
-- Returns the value of the field `name` in the output `info`, or an empty string if it is missing.
local function info_field(info, name)
  -- A pattern would be tried at every byte, which costs far more than a plain search.
  local _, colon = string.find(info, '\n' .. name .. ':', 1, true)
  return colon and string.match(info, '^[^\r\n]*', colon + 1) or ''
end

