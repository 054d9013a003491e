-- Helper functions that are prepended to the scripts that write histories and the job index.

local function integer(number)
  return string.format('%.0f', number)
end

local function is_scheduled(member)
  return string.find(member, '\tschedule=', 1, true) ~= nil
end

local function remove_range(key, ...)
  for _, member in ipairs(redis.call('ZRANGE', key, ...)) do
    redis.call('ZREM', key, member)
  end
end

-- Returns whether the index already has the job `name`, or has fewer than `limit` jobs.
local function has_room(index, name, limit)
  local last_place = integer(limit - 1)
  return redis.call('ZSCORE', index, name) or not redis.call('ZRANGE', index, last_place, last_place)[1]
end

-- Keeps `room` entries: the newest `reserved` scheduled attempts, and the newest of the others.
local function trim(history, room, reserved)
  local others = {}
  for _, member in ipairs(redis.call('ZRANGE', history, '+inf', '(0', 'BYSCORE', 'REV')) do
    if reserved > 0 and is_scheduled(member) then
      room, reserved = room - 1, reserved - 1
    else
      others[#others + 1] = member
    end
  end
  for place = room + 1, #others do
    redis.call('ZREM', history, others[place])
  end
end

