-- A helper function that is prepended to the scripts that add copies.
--
-- Returns the first member of the copy of `key` (see `copy_format.lua`).
local function name_of(key)
  -- Concatenating a number would format it as a float, which is slower.
  return string.format('%d:', #key) .. key
end

