-- A helper function that is prepended to the scripts that acquire locks.
--
-- Returns whether the membership record at `key` still equals `record`, and still names the running
-- server process. A proxy can keep a connection open while the server restarts, and the record may
-- survive a restart that loses a lock.
local function is_same_process(key, record)
  if redis.call('GET', key) ~= record then
    return false
  end
  -- A last argument of `behind` means that the server forbids `INFO` in scripts. The client then
  -- sends `INFO` directly after the script and checks the process itself.
  if ARGV[#ARGV] == 'behind' then
    return true
  end
  local info = redis.call('INFO', 'server') .. redis.call('INFO', 'replication')
  local function field(name)
    return string.match(info, '\n' .. name .. ':([^\r\n]*)') or ''
  end
  return string.find(record, ' ' .. field('run_id') .. ':' .. field('master_replid') .. ' ', 1, true) ~= nil
end

