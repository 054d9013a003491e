-- Reports the holders of locks. The reply never contains the secret part of a lock value, or data
-- that another program has written.
--
-- KEYS  the lock keys
--
-- Reply: one array per key, containing these two elements for each holder:
--   left    the remaining time in milliseconds, -1 if the key has no expiry, or -2 if the key does
--           not exist
--   holder  the client's UUID, followed by a colon and the client label if there is one. This is
--           empty if the key does not exist or does not contain a quorlock lock value.
--
-- For a read lock, the array ends with the string `readers`. A client that holds several read
-- leases is listed once.

local function holder_of(lock_value)
  local client, secret, label = string.match(lock_value, '^([%x%-]+):(%x+)(.*)$')
  local is_valid = client and #client == 36 and #secret == 32 and (label == '' or string.sub(label, 1, 1) == ':')
  return is_valid and client .. label or ''
end

local found = {}
for i = 1, #KEYS do
  local readers, value = readers_of(KEYS[i])
  if value and readers then
    local left = {}
    for entry = 1, #readers.others, 2 do
      local holder = holder_of(readers.others[entry + 1])
      left[holder] = math.max(left[holder] or 0, readers.others[entry] - now)
    end
    found[i] = {}
    for holder, ms in pairs(left) do
      table.insert(found[i], ms)
      table.insert(found[i], holder)
    end
    table.insert(found[i], 'readers')
  else
    found[i] = { redis.call('PTTL', KEYS[i]), holder_of(type(value) == 'string' and value or '') }
  end
end
return found
