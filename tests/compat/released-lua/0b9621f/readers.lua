-- Precedes the scripts for readers, behind `value_of.lua`.
--
-- The value of a lock key that readers share begins with `READERS`, where that of any other lock has the client's UUID. Then comes a
-- line `until token` for each reader: until when its lease lasts, by this node's clock, in milliseconds since 1970.
--
-- A few readers are read and written as a whole. Many stand in a hash table, so that a request costs the same however many they are:
-- each line has a slot, filled up with line ends, at the place that its token says or just behind. Behind `READERS` come the number of
-- leases that were not given up, of places, and of bytes in a slot. Older versions skip that and the empty lines, and write a value
-- without them.
local READERS = '00000000-0000-0000-0000-000000000000'
local HEAD, FORMAT = 60, READERS .. ' %09d %09d %03d'
local FEW = 8
-- A line is in one of so many slots from its place on.
local NEAR = 8
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Returns until when each token reads, or false if the key is held by one client alone; then the value.
local function readers_of(key)
  local value, readers = value_of(key), {}
  if value and (type(value) ~= 'string' or string.sub(value, 1, 36) ~= READERS) then
    return false, value
  end
  for till, token in string.gmatch(value or '', '\n(%d+) ([^\n]+)') do
    if tonumber(till) > now then
      readers[token] = tonumber(till)
    end
  end
  return readers, value
end

local function line_of(token, till)
  return string.format('\n%013.0f %s', till, token)
end

-- The first of the slots in which a token may be: it says so by its secret.
local function place_of(token, places)
  return (tonumber(string.sub(token, 38, 45), 16) or 0) % places
end

-- The value with a hash table of so many places; nil if they are too few.
local function table_of(readers, count, places, width)
  local slots = {}
  for i = 1, places + NEAR do
    slots[i] = false
  end
  for token, till in pairs(readers) do
    local place = place_of(token, places)
    local slot = place + 1
    while slots[slot] do
      slot = slot + 1
    end
    if slot > place + NEAR then
      return nil
    end
    local line = line_of(token, till)
    slots[slot] = line .. string.rep('\n', width - #line)
  end
  local empty = string.rep('\n', width)
  for i = 1, places + NEAR do
    slots[i] = slots[i] or empty
  end
  return string.format(FORMAT, count, places, width) .. table.concat(slots)
end

-- Sets the key to these readers, for as long as the last of them reads. Deletes it if there is none. `is_new`: one of them is.
local function write_readers(key, readers, is_new)
  local last, width, lines = 0, 0, {}
  for token, till in pairs(readers) do
    last = math.max(last, till)
    lines[#lines + 1] = line_of(token, till)
    width = math.max(width, #lines[#lines] + 1)
  end
  if last == 0 then
    return redis.call('DEL', key)
  end
  local value
  -- This command changes nothing. Where it fails, the user has no right to it, or there is no free memory.
  if #lines > FEW and type(redis.pcall('SETRANGE', key, 0, '')) == 'number' then
    for spare = 2, 5 do
      value = value or table_of(readers, #lines, #lines * 2 ^ spare, width)
    end
  end
  local ttl = string.format('%.0f', last - now)
  local set = { 'SET', key, value or READERS .. table.concat(lines), 'PX', ttl }
  if not is_new and redis.pcall(unpack(set)).err then
    -- A server without free memory refuses what needs some, unless the script has changed something before.
    redis.call('PEXPIRE', key, ttl)
    is_new = true
  end
  if is_new then
    redis.call(unpack(set))
  end
end

-- Returns until when a token reads, or nil if it does not, and a function that sets that: to 0 to give the lease up. Returns false if
-- one client holds the key alone; then the value.
local function lease_of(key, token, is_new)
  local head = redis.pcall('GETRANGE', key, 0, HEAD - 1)
  local count, places, width
  if type(head) == 'string' and string.sub(head, 1, 36) == READERS then
    count, places, width = string.match(head, '^ (%d+) (%d+) (%d+)$', 37)
  end

  local function rewrite(to)
    local readers = readers_of(key) or {}
    readers[token] = to > 0 and to or nil
    write_readers(key, readers, is_new)
  end

  if not count then
    local readers, value = readers_of(key)
    if value == token and not is_new then
      -- The lease has held the key alone until now. From here on it reads.
      return now + math.max(redis.call('PTTL', key), 0), rewrite
    elseif not readers then
      return false, value
    end
    -- Also if the lease is over just now: the key may still be there, and a clock that is set back would keep it.
    local at = string.find((value or '') .. '\n', ' ' .. token .. '\n', 1, true)
    return readers[token] or at and now, rewrite
  end

  local first = HEAD + place_of(token, places) * width
  local slots = redis.call('GETRANGE', key, first, first + NEAR * width - 1)
  local function till_of(slot)
    return tonumber(string.sub(slots, slot * width + 2, slot * width + 14)) or 0
  end
  local at, slot, till = string.find(slots, ' ' .. token .. '\n', 1, true), nil, 0
  if at then
    slot = math.floor(at / width)
    till = till_of(slot)
  end

  return till > 0 and till or nil, function(to)
    local line, change = line_of(token, to), 0
    if till == 0 then
      -- Takes the slot of a lease that is over. One that was not given up is still counted.
      slot = nil
      for i = NEAR - 1, 0, -1 do
        slot = till_of(i) <= now and i or slot
      end
      change = slot and till_of(slot) == 0 and 1 or 0
      line = line .. string.rep('\n', width - #line)
    elseif to == 0 then
      line, change = string.sub(line, 1, 14), -1
    else
      line = string.sub(line, 1, 14)
    end
    if not slot or #line > tonumber(width) or count + change <= FEW / 2
      or type(redis.pcall('SETRANGE', key, first + slot * width, line)) ~= 'number' then
      return rewrite(to)
    end
    if change ~= 0 then
      redis.call('SETRANGE', key, 37, string.format('%09d', count + change))
    end
    if redis.call('PTTL', key) < to - now then
      redis.call('PEXPIRE', key, string.format('%.0f', to - now))
    end
  end
end

