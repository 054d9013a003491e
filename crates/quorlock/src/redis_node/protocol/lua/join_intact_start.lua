-- Decides for `join.lua` whether a quarantine may be counted from the start of the server process.

-- Returns the start time of the server process if the server can prove that it has lost no data
-- since then. Otherwise returns nil and the reason.
local function start(is_renamed)
  if is_renamed then
    return nil, 'earlier clients used another address for the server'
  elseif is_group then
    return nil, 'another server may have been the primary'
  elseif clients_info then
    return nil, 'the server forbids INFO in scripts'
  end
  local uptime, stats = tonumber(field('uptime_in_seconds')), redis.call('INFO', 'commandstats')
  local function was_called(name)
    return string.find(stats, '\ncmdstat_' .. name .. ':', 1, true)
  end
  -- This script has just called `INFO`. If that call is not listed, the server hides its command
  -- statistics.
  if not uptime or uptime < 1 or not was_called('info') then
    return nil, 'INFO reports no uptime or no command statistics'
  end
  -- Each of these commands can delete keys or hide the fact that keys were deleted. Redis 6 counts
  -- all `CONFIG` subcommands together.
  for _, name in ipairs({ 'flushall', 'flushdb', 'swapdb', 'debug', 'replicaof', 'slaveof', 'failover', 'psync', 'sync',
    'config|resetstat', 'config', 'cluster|flushslot' }) do
    if was_called(name) then
      return nil, string.upper(string.gsub(name, '|', ' ')) .. ' was called after the server started'
    end
  end
  if field('evicted_keys') ~= '0' then
    return nil, 'the server has evicted keys'
  elseif not string.find(field('master_replid2'), '^0+$') then
    return nil, 'the server used to be a replica'
  end
  -- Since Redis 7.4, a flush is not counted if its client disconnects before the reply. The objects
  -- that it freed are still counted.
  local major, minor = string.match(field('redis_version'), '^(%d+)%.(%d+)')
  if (not major or major * 100 + minor >= 704)
    and (field('lazyfreed_objects') ~= '0' or field('lazyfree_pending_objects') ~= '0') then
    return nil, 'the server has freed data in the background, possibly in a flush'
  end
  -- The uptime is measured with the wall clock. If the event loop has run far fewer cycles than the
  -- `hz` setting implies for that time, the clock must have been set forward.
  local cycles, hz = tonumber(field('eventloop_cycles')), tonumber(field('configured_hz'))
  if cycles and hz and cycles < hz * math.min(uptime, max_ttl / 1000) / 2 then
    return nil, 'the clock was set forward after the server started'
  end
  -- Add a safety margin of two seconds. The server computes its uptime from two timestamps that are
  -- each truncated to whole seconds, and starts counting before it accepts connections.
  return now - uptime * 1000 + 2000
end

