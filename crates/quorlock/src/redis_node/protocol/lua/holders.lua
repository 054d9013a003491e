-- Reports the holders of locks. The reply never contains the secret part of a lock value, or data
-- that another program has written.
--
-- KEYS     the lock keys
-- ARGV[1]  how many members of each key's sorted set of readers to report, or -1 for all. Those
--          that expire last are reported.
--
-- Reply: one array per key, containing these three elements for each holder:
--   left    the remaining time in milliseconds, -1 if the key has no expiry, or -2 if the key does
--           not exist
--   holder  the client's UUID, followed by a colon and the client label if there is one. This is
--           empty if the key does not exist or does not contain a quorlock lock value.
--   since   the time at the start of the holder's oldest secret, or an empty string if its secrets
--           are entirely random (see `lock_value.rs`)
--
-- For a read lock, the array ends with the string `readers`. A client that holds several read
-- leases is listed once. If this user may not read the sorted set, the set's line is listed in
-- place of its members, so that the lock does not appear to be free.

local function holder_of(lock_value)
  local client, secret, label = string.match(lock_value, '^([%x%-]+):(%x+)(.*)$')
  local is_valid = client and #client == 36 and #secret == 32 and (label == '' or string.sub(label, 1, 1) == ':')
  local is_dated = is_valid and string.sub(client, 15, 15) == '8'
  return is_valid and client .. label or '', is_dated and string.sub(secret, 1, 12) or ''
end

-- Returns the lock value and the expiry of each unexpired reader in a key's sorted set.
local function members_of(key, set_expiry)
  if set_expiry <= now then
    return {}
  end
  local members = redis.pcall('ZRANGE', set_of(key), '+inf', now + 1, 'BYSCORE', 'REV', 'LIMIT', 0, ARGV[1], 'WITHSCORES')
  return members[1] and members or { SET_READER, set_expiry }
end

local found = {}
for i = 1, #KEYS do
  local readers, value = readers_of(KEYS[i])
  if value and readers then
    local left, since, members = {}, {}, members_of(KEYS[i], readers.set_expiry)
    local function add(lock_value, expiry)
      local holder, date = holder_of(lock_value)
      since[holder] = since[holder] and since[holder] < date and since[holder] or date
      left[holder] = math.max(left[holder] or 0, expiry - now)
    end
    for entry = 1, #readers.others, 2 do
      add(readers.others[entry + 1], readers.others[entry])
    end
    for entry = 1, #members, 2 do
      add(members[entry], members[entry + 1])
    end
    found[i] = {}
    for holder, ms in pairs(left) do
      table.insert(found[i], ms)
      table.insert(found[i], holder)
      table.insert(found[i], since[holder])
    end
    table.insert(found[i], 'readers')
  else
    found[i] = { redis.call('PTTL', KEYS[i]), holder_of(type(value) == 'string' and value or '') }
  end
end
return found
