-- Reports who holds locks. Shows neither the secret of a lock nor anything that another program has written.
--
-- KEYS  the lock keys
--
-- Returns a list for each key, which has two elements for each holder:
--   left    how many milliseconds the lock still lasts: -1 if the key does not expire, -2 if there is no such key
--   holder  the client's UUID, and with a colon before it the client's label if it has one. Empty if there is no such key, or its
--           value is no token. A client that reads several times stands there once.
-- and, if these share the lock as readers, `readers` as the last element

local function holder_of(token)
  local client, secret, label = string.match(token, '^([%x%-]+):(%x+)(.*)$')
  local is_token = client and #client == 36 and #secret == 32 and (label == '' or string.sub(label, 1, 1) == ':')
  return is_token and client .. label or ''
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
