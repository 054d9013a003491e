-- Defines how many records have copies. Records outlive their locks and could displace the cache, so only
-- those that expire last have one.

-- Returns the limit, at which the copies take about 4% of a large server's memory.
local function max_records(maxmemory)
  return math.max(10000, math.floor((tonumber(maxmemory) or 0) / 8192))
end

-- Returns the copy of a record that `set` drops next and the milliseconds until it expires, or nothing if
-- the set has room. The copies that it has dropped expire before those that are left.
local function next_to_drop(set, maxmemory)
  local rank = 1 - 2 * max_records(maxmemory)
  local member, score = unpack(redis.call('ZRANGE', set, rank, rank, 'WITHSCORES'))
  local left = (score or 0) - redis.call('TIME')[1] * 1000
  if left > 0 then
    return member, left
  end
end

