-- Lets a new node grant locks immediately by writing a membership record whose quarantine is
-- already over. The script refuses if any key in the database has an expiry, because such a key
-- could be a lock or a fence counter.
--
-- KEYS[1]  the key of the membership record
-- ARGV[1]  the names of all nodes in the client's configuration
-- ARGV[2]  the client's `max_ttl` (the longest TTL of any lock) in milliseconds
-- ARGV[3]  the database number
-- ARGV[4]  `look` for a dry run, otherwise empty
--
-- Reply (only `new` changes anything):
--   { 'new', 0 }            The record was written, or would have been if this is a dry run.
--   { 'forgot', 0 }         The server is not new. It was a node before it restarted or lost its
--                           data.
--   { 'known', 0 }          The node already grants locks.
--   { 'renamed', 0 }        The server has been used under another name, so it may be a copy.
--   { 'used', keys }        The database has `keys` keys with an expiry.
--   { 'mismatch', record }  The existing record has different nodes or a different `max_ttl`.
--   an `UNFIT` error        `INFO` does not report a `run_id`.

local info = redis.call('INFO')
local run_id = string.match(info, '\nrun_id:([^\r\n]*)')
if not run_id then
  return redis.error_reply('UNFIT INFO reports no run_id, so restarts cannot be detected')
end
-- This format must match the one in `join.lua`.
local process = run_id .. ':' .. (string.match(info, '\nmaster_replid:([^\r\n]*)') or '')
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local old = redis.call('GET', KEYS[1])
local old_process, since, old_max_ttl, nodes = string.match(old or '', '^1 (%S+) (%d+) (%d+) (%S+)$')
-- A single server may have several names, as in `join.lua`.
local is_renamed = nodes and nodes ~= ARGV[1] and not string.find(nodes .. ARGV[1], ',', 1, true)
if old and (old_max_ttl ~= ARGV[2] or nodes ~= ARGV[1] and not is_renamed) then
  return { 'mismatch', old }
elseif old_process == process and since + ARGV[2] <= now then
  return { 'known', 0 }
elseif is_renamed then
  return { 'renamed', 0 }
end
-- `join.lua` sets this key when it finds that a node may have lost its locks.
if redis.pcall('EXISTS', string.gsub(KEYS[1], '^quorlock:marker:', 'quorlock:done:') .. ' ') == 1 then
  return { 'forgot', 0 }
end
local expires = string.match(info, '\ndb' .. ARGV[3] .. ':[^\r\n]*expires=(%d+)')
if expires and expires ~= '0' then
  return { 'used', tonumber(expires) }
end
if ARGV[4] ~= 'look' then
  redis.call('SET', KEYS[1], string.format('1 %s 0 %s %s', process, ARGV[2], ARGV[1]))
end
return { 'new', 0 }
