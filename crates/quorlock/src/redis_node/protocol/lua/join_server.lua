-- Reads the server's state for `join.lua`, and ends the check if the server is unsuitable. The other parts of
-- that script use the definitions in this file.

local clients_info = #ARGV ~= 6 and ARGV[5]
local is_group = #ARGV >= 6
local version, epoch, pause = '1', '', 0
if is_group then
  version, epoch, pause = '2', ' ' .. ARGV[#ARGV - 1], tonumber(ARGV[#ARGV])
end

local info = clients_info or redis.call('INFO')
local function field(name)
  return info_field(info, name)
end
local function has_option(word)
  return string.find(ARGV[3], word, 1, true) ~= nil
end
local function is_alone(names)
  return not is_group and not string.find(names, ',', 1, true)
end
local function result(state, record, span, from, ...)
  local uptime = tonumber(field('uptime_in_seconds')) or 0
  return { state, field('run_id'), field('maxmemory_policy'), field('maxmemory'), record, span, math.max(0, uptime), from, ... }
end

if (field('run_id') == '' or field('role') == '') and not has_option('anonymous') then
  local missing = field('run_id') == '' and 'run_id, so restarts cannot be detected' or 'role, so the server may be a replica'
  local remedy = is_alone(ARGV[1]) and 'add `?quarantine=off` to the URL if a lock may have two holders after a restart or failover'
    or 'use Redis or Valkey servers instead'
  return redis.error_reply('UNFIT INFO reports no ' .. missing .. '; ' .. remedy)
elseif field('role') ~= 'master' and field('role') ~= '' then
  return result('replica', '', 0, '')
elseif field('cluster_enabled') == '1' and not is_group and not has_option('clustered') then
  return result('cluster', '', 0, '')
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local max_ttl = tonumber(ARGV[2])

-- Returns whether `key` would expire, and so start a quarantine. Some cleanup scripts give every
-- permanent key an expiry, which rewriting the key removes.
local function has_expiry(key)
  return (tonumber(redis.pcall('PTTL', key)) or -1) >= 0
end

-- This key never exists, because it would be the queue of a lock with an empty name.
local unused_key = string.gsub(KEYS[1], '^quorlock:marker:', 'quorlock:queue:')

-- Sets `key`, even on a server that has used up its memory, and returns the error message if that
-- fails. Such a server still accepts `DEL`, and once a script has run one write command, it may run
-- others.
local function force_set(key, value)
  if redis.pcall('SET', key, value).err then
    redis.pcall('DEL', unused_key)
    return redis.pcall('SET', key, value).err
  end
end

