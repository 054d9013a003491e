-- A helper function that is prepended to the scripts that acquire locks.
--
-- Returns whether the server has evicted a key since the client's node check. The count from that check is the
-- script's last argument, if a number follows the expected `record`. That record is empty if the client tracks it.
--
-- `INFO stats` costs more than the rest of a script, so call this only for a grant.
local function has_evicted(record)
  local count = ARGV[#ARGV]
  if count == record or count == 'record-only' then
    return false
  end
  return info_field(redis.call('INFO', 'stats'), 'evicted_keys') ~= count
end

