-- Looks at a node before it may grant locks: whether its server is fit for locks, and since when it has known every lock.
-- Sent when a client connects, and whenever the membership record may have changed. Writes the record where it is missing or
-- names another server process.
--
-- KEYS     the key of the membership record
-- ARGV[1]  the names of all nodes, as the client has them
-- ARGV[2]  the client's `max_ttl` in milliseconds: the longest TTL of any lock
-- ARGV[3]  `durable` if a restarted server is known to have kept all its data; `outdated`, see below; else empty
-- ARGV[4]  one of these, if the record is unchanged; else empty:
--          the record, if this client has written it and may shorten the quarantine: if the server can show that it has forgotten
--          nothing, the quarantine is counted from the start of the process
--          with `outdated`, a record after which another server was this node: the quarantine is counted from now on
--          a record with another `max_ttl`, if no client is connected that may use it: it is replaced when their locks are over
--          Alternatively `track`: this is a new connection that is about to track the record. See `should_sweep`.
-- ARGV[5]  only where the server forbids `INFO` in scripts: what `INFO` has returned to the client
--
-- Returns { state, run id, eviction policy, maxmemory, record, span, uptime, from }
--   state   `joined`, or why the node is not joined: `replica`, `cluster`, `mismatch` if the record has other nodes or another
--           `max_ttl`, or `expiring` if it is about to be replaced
--   span    if `joined`, for how many milliseconds the node has known every lock: the quarantine lasts until that is `max_ttl`;
--           if `expiring`, how many milliseconds are left until the record is replaced
--   uptime  for how many seconds the server process has run
--   from    from when the quarantine is counted: `known` if from the moment in the record that was found, which also holds after
--           a durable restart; `start` if from the start of the process; else why it is not counted from there. `forgot `
--           precedes the latter two if the record named another process, or was outdated. Empty if nothing was changed.

local info = ARGV[5] or redis.call('INFO')
local function field(name)
  return string.match(info, '\n' .. name .. ':([^\r\n]*)') or ''
end
local function result(state, record, span, from)
  local uptime = tonumber(field('uptime_in_seconds')) or 0
  return { state, field('run_id'), field('maxmemory_policy'), field('maxmemory'), record, span, math.max(0, uptime), from }
end

if field('run_id') == '' or field('role') == '' then
  local lacks = field('run_id') == '' and 'run_id: nobody could notice that it has restarted' or 'role: it may be a replica'
  return redis.error_reply('UNFIT INFO names no ' .. lacks)
elseif field('role') ~= 'master' then
  return result('replica', '', 0, '')
elseif field('cluster_enabled') == '1' then
  return result('cluster', '', 0, '')
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local max_ttl = tonumber(ARGV[2])

-- Returns when the server process has started, if the server can show that it has forgotten nothing since; else nil and why.
local function start()
  if ARGV[5] then
    return nil, 'its scripts may not ask INFO'
  end
  local uptime, stats = tonumber(field('uptime_in_seconds')), redis.call('INFO', 'commandstats')
  local function was_called(name)
    return string.find(stats, '\ncmdstat_' .. name .. ':', 1, true)
  end
  -- This script has called INFO just now, so a server that does not count INFO hides its counts.
  if not uptime or uptime < 1 or not was_called('info') then
    return nil, 'INFO does not tell since when, or which commands were called'
  end
  -- Each of these commands can delete keys, or hide that another one did. Redis 6 counts all of CONFIG as one.
  for _, name in ipairs({ 'flushall', 'flushdb', 'swapdb', 'debug', 'replicaof', 'slaveof', 'failover', 'psync', 'sync',
    'config|resetstat', 'config' }) do
    if was_called(name) then
      return nil, string.upper(string.gsub(name, '|', ' ')) .. ' was called since it started'
    end
  end
  if field('evicted_keys') ~= '0' then
    return nil, 'it has evicted keys since it started'
  elseif not string.find(field('master_replid2'), '^0+$') then
    return nil, 'it has been a replica since it started'
  end
  -- Since Redis 7.4, a flush is not counted if its client has disconnected before the answer; the objects that it freed are.
  local major, minor = string.match(field('redis_version'), '^(%d+)%.(%d+)')
  if (not major or major * 100 + minor >= 704)
    and (field('lazyfreed_objects') ~= '0' or field('lazyfree_pending_objects') ~= '0') then
    return nil, 'it has freed data in the background since it started, perhaps by a flush'
  end
  -- The uptime is measured with the wall clock. If the event loop has run far fewer cycles than the server's `hz` demands for
  -- that time, the clock was set forward.
  local cycles, hz = tonumber(field('eventloop_cycles')), tonumber(field('configured_hz'))
  if cycles and hz and cycles < hz * math.min(uptime, max_ttl / 1000) / 2 then
    return nil, 'its clock was set forward since it started'
  end
  -- Both ends of the uptime are cut to whole seconds, and it begins before the server listens: two seconds more are safe.
  return math.min(now, now - uptime * 1000 + 2000)
end

-- Whether to rewrite the record unchanged. The server keeps the tracking entry of a closed connection until the tracked key is
-- written, so every connection would otherwise leak one (redis/redis#13867).
--
-- A write makes every connected client check the node again. If there are none, the record is rewritten whenever an entry exists.
-- Otherwise a few stale entries are tolerated, and then one in about `clients` new connections sweeps, which costs less than one
-- check per connection on average. That also limits the cost if the entries belong to another application.
local function should_sweep()
  local tolerated = 16
  local clients, entries = tonumber(field('tracking_clients')), tonumber(field('tracking_total_items'))
  if ARGV[4] ~= 'track' or not clients or not entries then
    return false
  elseif clients == 0 then
    return entries > 0
  end
  local shared_entries = entries - (tonumber(field('tracking_total_keys')) or 0)
  return shared_entries >= clients + tolerated and time[2] % clients == 0
end

local old = redis.call('GET', KEYS[1])
-- A replica that takes over its master's data stays the same process, but gets another replication id.
local process = field('run_id') .. ':' .. field('master_replid')
local known, since, longest, nodes = string.match(old or '', '^1 (%S+) (%d+) (%d+) (%S+)$')
local from = 'known'
if ARGV[4] == old and known and nodes == ARGV[1] and longest ~= ARGV[2] then
  -- The locks of the last clients may last for their `max_ttl`. A client that comes back meanwhile, of whatever version, writes the
  -- record without the zero, and so without the expiry. If nobody comes, a new record begins.
  local left = redis.call('PTTL', KEYS[1])
  if left < 0 then
    left = 2 * longest
    old = string.format('1 %s 0%s %s %s', known, since, longest, nodes)
    redis.call('SET', KEYS[1], old, 'PX', string.format('%.0f', left))
  end
  if left > tonumber(longest) then
    return result('expiring', old, left - longest, '')
  end
  longest, old = ARGV[2], nil
end
if old and (not known or nodes ~= ARGV[1] or longest ~= ARGV[2]) then
  return result('mismatch', old, 0, '')
elseif known ~= process then
  -- Durable storage vouches for a restart, not for data from another server: a promoted replica has its master's record, and
  -- its master's replication id as its own second one. That one is all zeros after a restart from an append-only file.
  local promoted = string.find(field('master_replid2'), '[^0]')
  local restarted = known and string.match(known, '^[^:]*') ~= field('run_id') and not promoted
  if ARGV[3] ~= 'durable' or not restarted then
    -- The server is new, restarted or flushed, so it may have forgotten locks. Whether another process was this node before is
    -- known only to its clients.
    since = now
    local started, why = start()
    from = (known and 'forgot ' or '') .. (started and 'start' or why)
  end
elseif ARGV[4] == old and ARGV[3] == 'outdated' then
  since, from = now, 'forgot another server was this node meanwhile'
elseif ARGV[4] == old then
  local started, why = start()
  since = math.min(tonumber(since), started or now)
  from = why or 'start'
end
-- A clock that was set back must not make the quarantine longer.
since = math.min(tonumber(since), now)

local record = string.format('1 %s %.0f %s %s', process, math.max(since, 0), ARGV[2], ARGV[1])
if record ~= old then
  redis.call('SET', KEYS[1], record)
elseif should_sweep() and redis.pcall('SET', KEYS[1], record).err then
  -- The server may be out of memory because of these very entries. It still accepts `DEL`, and then lets the script finish its
  -- writes. The deleted key never exists, because it would be the queue of a lock with an empty name.
  redis.pcall('DEL', (string.gsub(KEYS[1], '^quorlock:marker:', 'quorlock:queue:')))
  redis.pcall('SET', KEYS[1], record)
end
if string.find(from, '^forgot ') then
  -- The record does not show any more that there was one before. So `bootstrap.lua` looks for this key: beside the records of successes,
  -- where the user has rights, and none of them, since it has no label. Without the right, only this client knows.
  redis.pcall('SET', string.gsub(KEYS[1], '^quorlock:marker:', 'quorlock:done:') .. ' ', '', 'PX', ARGV[2])
end
return result('joined', record, now - since, from)
