-- A helper function that is prepended to the scripts that acquire locks. `same_process.lua` describes the argument.
--
-- Returns whether the server has evicted a key since the client's node check. `INFO stats` costs several times as
-- much as the rest of a script, so call this only for a grant.
local function has_evicted(record)
  local count = ARGV[#ARGV] ~= record and string.match(ARGV[#ARGV], '%d+$')
  return count and info_field(redis.call('INFO', 'stats'), 'evicted_keys') ~= count
end

