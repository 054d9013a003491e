-- Runs another script, `body`, on a server that has evicted keys, so that it sees no evictions. This
-- script restores the evicted ones among KEYS, runs `body`, and copies what `body` has written.
--
-- The copies are in one sorted set, which has no expiry. A `volatile-*` policy never evicts it. An
-- `allkeys-*` policy evicts all of it or nothing, and `join.lua` then starts a new one.
--
-- A copy consists of the members `LENGTH:KEY` and `LENGTH:KEY VALUE`. Both have its expiry as their
-- score, so they are adjacent. The first member of the set is empty, and its score is the negated time
-- at which the set was started.
--
-- KEYS  those of `body`. The set is not declared, so that a cluster with one shard needs no hash tag.
-- ARGV  those of `body`, followed by:
--       - the key of the set
--       - for an acquire, the time at which the set must have been started, and otherwise nothing
--       - the caller's lock value, or nothing
--
-- Reply: that of `body`, or -2 if an acquire finds no set or a different one.

-- Fence counters and the records of jobs outlive their locks, and could displace the cache. Counters
-- are therefore copied only briefly, and so are records once the set has this many lasting members.
local BRIEFLY, MAX_LASTING = 60000, 20000

local own, started, set = table.remove(ARGV), tonumber(table.remove(ARGV)), table.remove(ARGV)
local oldest = redis.pcall('ZRANGE', set, 0, 2 * #KEYS + 2, 'WITHSCORES')
if oldest[1] ~= '' or started and started ~= -oldest[2] then
  return started and -2 or body()
end
KEYS.has_copies = true

-- A request adds at most two members per key, so this keeps up with any number of dead clients.
local now = server_time()
for i = 3, #oldest, 2 do
  if tonumber(oldest[i + 1]) < now then
    redis.call('ZREM', set, oldest[i])
  end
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
    -- A full server accepts this write, which has no effect, and then the script's other writes.
    redis.call('ZREM', set, ' ')
    redis.call('SET', key, value, 'PX', string.format('%.0f', left))
    before = copy
  end
  return function()
    local value = value_of(key)
    -- A record that is older than the set gets its copy when it is first read.
    local is_own = kind == 'done' and not copy or own ~= '' and type(value) == 'string' and string.find(value, own, 1, true)
    -- Never copy another program's key, and never drop a lock's copy for a key that has displaced it.
    if type(value) == 'table' or value == before and not is_own or kind == 'lock' and copy and before ~= copy then
      return
    end
    local ttl = value and redis.call('PTTL', key) or 0
    if kind == 'fence' or kind == 'done'
      and tonumber(redis.call('ZRANGE', set, -MAX_LASTING, -MAX_LASTING, 'WITHSCORES')[2] or 0) > now + BRIEFLY then
      ttl = math.min(ttl, BRIEFLY)
    end
    local new_member = ttl > 0 and name .. ' ' .. value
    if new_member then
      -- Redis 6.2 lets time pass during a script, and a copy must not expire before its key.
      local score = string.format('%.0f', server_time() + ttl)
      redis.call('ZADD', set, score, name, score, new_member)
    end
    if member and member ~= new_member then
      redis.call('ZREM', set, member, new_member and member or name)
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
