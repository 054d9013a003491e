-- Runs another script, `body`, so that it sees no evictions. This script restores the evicted ones
-- among KEYS, runs `body`, and copies what `body` has written.
--
-- The copies are in one sorted set, which has no expiry. A `volatile-*` policy never evicts it. An
-- `allkeys-*` policy evicts all of it or nothing, and `join.lua` then starts a new one.
--
-- A copy consists of the members `LENGTH:KEY` and `LENGTH:KEY VALUE`. Both have its expiry as their
-- score, so they are adjacent. Once clients keep copies of locks, the first member of the set is empty,
-- and its score is the negated time at which they began to.
--
-- KEYS  those of `body`. The set is not declared, so that a cluster with one shard needs no hash tag.
-- ARGV  those of `body`, followed by:
--       - the start of the keys of the set and of the count of evictions (see `join.lua`)
--       - for an acquire, the time at which clients must have begun to copy locks, and otherwise nothing
--       - the caller's lock value, or nothing
--
-- Reply: that of `body`, or -2 if an acquire finds that some lock may have no copy.

-- Fence counters and the records of jobs outlive their locks, and could displace the cache. Counters
-- are therefore copied only briefly, and only the records that expire last keep their copies.
-- `join.lua` has the same limit.
local BRIEFLY, MAX_RECORD_MEMBERS = 60000, 20000

local own, started, base = table.remove(ARGV), tonumber(table.remove(ARGV)), table.remove(ARGV)
local set = base .. ':copies'
local oldest = redis.pcall('ZRANGE', set, 0, 2 * #KEYS + 2, 'WITHSCORES')
if started and (oldest[1] ~= '' or started ~= -oldest[2]
  or not string.find(redis.call('GET', base .. ':evictions') or '', '^0%d')) then
  return -2
elseif oldest.err then
  return body()
end
KEYS.has_copies = true

-- A request adds at most two members per key, so this keeps up with any number of dead clients.
local now = server_time()
for i = oldest[1] == '' and 3 or 1, #oldest, 2 do
  if tonumber(oldest[i + 1]) < now then
    redis.call('ZREM', set, oldest[i])
  end
end

-- A full server accepts this write, which has no effect, and then the script's other writes.
local function allow_writes()
  redis.call('ZREM', set, ' ')
end

local function is_read_lock(value)
  return type(value) == 'string' and string.sub(value, 1, #READERS) == READERS
end

-- Restores `key` if it was evicted, and returns a function that brings its copy up to date.
local function restore(key, kind)
  local name = #key .. ':' .. key
  local rank = redis.call('ZRANK', set, name)
  local member, expiry = unpack(rank and redis.call('ZRANGE', set, rank + 1, rank + 1, 'WITHSCORES') or {})
  local left = (expiry or 0) - now
  local copy, before = left > 0 and string.sub(member, #name + 2), value_of(key)
  -- A client that keeps no copies may have taken the evicted key, if only until it notices the
  -- eviction. A writer's key denies everybody, but a reader's does not, so it is merged with the copy.
  if copy and before ~= copy and (not before or is_read_lock(before)) then
    local value = copy
    for line in string.gmatch(is_read_lock(copy) and before or '', '\n[^\n]*') do
      value = string.find(copy, line, 1, true) and value or value .. line
      left = math.max(left, string.match(line, '%d+') - now)
    end
    allow_writes()
    redis.call('SET', key, value, 'PX', string.format('%.0f', left))
    before = copy
  end
  return function()
    local value = value_of(key)
    -- A record that was written without this script gets its copy when it is read.
    local is_own = kind == 'done' and value and value ~= copy or own ~= '' and type(value) == 'string' and string.find(value, own, 1, true)
    -- Never copy another program's key, and never drop a lock's copy for a key that has displaced it.
    if type(value) == 'table' or value == before and not is_own or kind == 'lock' and copy and before ~= copy then
      return
    end
    local ttl = value and redis.call('PTTL', key) or 0
    ttl = kind == 'fence' and math.min(ttl, BRIEFLY) or ttl
    local new_member = ttl > 0 and name .. ' ' .. value
    if new_member then
      -- Redis 6.2 lets time pass during a script, and a copy must not expire before its key.
      local score = string.format('%.0f', server_time() + ttl)
      if value == before then
        allow_writes()
      end
      redis.call('ZADD', set, score, name, score, new_member)
    end
    if member and member ~= new_member then
      redis.call('ZREM', set, member, new_member and member or name)
    end
    local excess = kind == 'done' and redis.call('ZRANGE', set, -MAX_RECORD_MEMBERS - 2, -MAX_RECORD_MEMBERS - 1) or {}
    if string.find(excess[1] or '', '^%d+:quorlock:done:') then
      redis.call('ZREM', set, unpack(excess))
    end
  end
end

local updates = {}
for _, key in ipairs(KEYS) do
  local kind = string.match(key, '^quorlock:(%a+):') or 'lock'
  if kind == 'lock' or kind == 'fence' or kind == 'done' then
    updates[#updates + 1] = restore(key, kind)
  end
end
local reply = body()
for _, update in ipairs(updates) do
  update()
end
return reply
