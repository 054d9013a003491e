-- Merges entries into a history or a list of jobs. The library's `history_write.lua` describes both,
-- and its `history_bounds.lua` is prepended.
--
-- KEYS[1]  the sorted set
-- ARGV[1]  `history` or `list`
-- ARGV[2]  the expiry
-- ARGV[3]  the number of attempts to keep, or the size at which the list takes no more of these jobs
-- ARGV[4]  the number of scheduled attempts that are never trimmed
-- ARGV[5]  and later arguments: alternating members and scores
--
-- Reply: an array with `merged`, `expired`, `damaged`, or `full` if a job did not fit.

local key, limit = KEYS[1], tonumber(ARGV[3])

local function field(entry, name)
  local _, last = string.find(entry, '\t' .. name .. '=', 1, true)
  return last and string.match(entry, '^[^\t]*', last + 1)
end

-- Returns what the entries for the start and the end of an attempt have in common.
local function id_of(entry)
  return (field(entry, 'at') or '') .. ' ' .. (field(entry, 'client') or '')
end

-- The negated scores may come from different nodes' clocks, so the hosts' clocks must agree with them.
local function is_later_success(entry, score, stored, stored_score)
  if is_scheduled(entry) ~= is_scheduled(stored) then
    return is_scheduled(entry)
  end
  local stored_start = tonumber(field(stored, 'at') or '') or math.huge
  return tonumber(score) <= tonumber(stored_score) and tonumber(field(entry, 'at')) > stored_start
end

local function merge_success(entry, score)
  local stored = redis.call('ZRANGE', key, '-inf', '0', 'BYSCORE', 'LIMIT', '0', '1', 'WITHSCORES')
  if not stored[1] then
    redis.call('ZADD', key, score, entry)
  elseif is_later_success(entry, score, stored[1], stored[2]) then
    redis.call('ZADD', key, score, entry)
    redis.call('ZREM', key, stored[1])
  end
end

local function merge_history()
  local attempts = {}
  for _, entry in ipairs(redis.call('ZRANGE', key, '(0', '+inf', 'BYSCORE')) do
    attempts[id_of(entry)] = entry
  end
  for i = 5, #ARGV, 2 do
    local entry, score = ARGV[i], ARGV[i + 1]
    local id = id_of(entry)
    local stored = attempts[id]
    if tonumber(score) <= 0 then
      merge_success(entry, score)
    elseif not stored then
      redis.call('ZADD', key, score, entry)
      attempts[id] = entry
    elseif field(entry, 'end') and not field(stored, 'end') then
      redis.call('ZADD', key, redis.call('ZSCORE', key, stored), entry)
      redis.call('ZREM', key, stored)
      attempts[id] = entry
    end
  end
  trim(key, limit, tonumber(ARGV[4]))
  return 'merged'
end

local function merge_list()
  local outcome = 'merged'
  for i = 5, #ARGV, 2 do
    local name, expiry = ARGV[i], ARGV[i + 1]
    if tonumber(expiry) <= now then
      -- The job's history has expired.
    elseif has_room(key, name, limit) then
      redis.call('ZADD', key, 'GT', expiry, name)
    else
      outcome = 'full'
    end
  end
  return outcome
end

local ttl = time_until(ARGV[2])
if ttl <= 0 then
  return { 'expired' }
elseif not read('ZRANGE', key, '0', '0') then
  return { 'damaged' }
end
if ARGV[1] == 'list' then
  -- This can delete the key, so it comes before the expiry is read.
  remove_range(key, '-inf', integer(now), 'BYSCORE')
end

-- An existing expiry is never removed, because the documented permissions lack `PERSIST`.
local is_extended = ttl < math.huge and ttl > time_until(expiry_of(key))
local function extend()
  if is_extended then
    redis.call('PEXPIRE', key, integer(ttl))
  end
end

-- Every kind of command is used before the first `ZADD`, so that a missing ACL permission cannot
-- leave a key without its bounds. No valid member is empty.
extend()
redis.call('ZSCORE', key, '')
redis.call('ZREM', key, '')
local outcome = ARGV[1] == 'history' and merge_history() or merge_list()
extend()
return { outcome }
