-- Runs a batch of plain acquires and releases in order. They share the cost of starting a script, and of
-- the checks that precede a grant.
--
-- If locks have copies, this script handles the usual cases itself. It passes any other to `copies.lua`,
-- which precedes it as the function `with_copies`. `prepare_to_grant` is `batch_checks.lua`.
--
-- KEYS  one key per request, followed by the key of the membership record if ARGV[4] is not empty
-- ARGV  - the start of the key of the set of copies, or nothing if locks have no copies
--       - `max_ttl` in milliseconds, or nothing
--       - the time at which clients must have begun to copy locks, or nothing
--       - the membership record that the acquires expect, or nothing
--       - for each request, the lock value and then the TTL, which is empty for a release
--       - optional: the record again, and the last argument that `same_process.lua` or `evicted.lua` describes
--
-- Reply: 1 if that is the code of every request. Otherwise the reply is an array with one code each:
--    0  The acquire was denied, or the release found no key.
--    1  The lock was granted or released.
--    2  The release found a different value.
--    3  The server rejected the acquire's `SET`. The client sends the request alone to learn why.
--   -2  The acquire has found that the server may have lost a lock. Its key may have been set.

local base, max_ttl, started, record = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local set = base ~= '' and base .. ':copies'
local codes, are_all_done = {}, true
local may_grant, is_count_same, now, scored_ttl, score

local requests = record == '' and #KEYS or #KEYS - 1
for i = 1, requests do
  local key, own, ttl, code = KEYS[i], ARGV[2 * i + 3], ARGV[2 * i + 4], 1
  local name, is_release = set and name_of(key), ttl == ''
  if not is_release and may_grant == nil then
    may_grant, now = prepare_to_grant(base, set, started, record)
  end

  if is_release and redis.pcall('GET', key) == own then
    redis.call('DEL', key)
    -- The name stays if it belongs to the copy of another lock. A restricted user cannot use the set.
    if name and redis.pcall('ZREM', set, name .. ' ' .. own) == 1 then
      redis.call('ZREM', set, name)
    end
  elseif is_release then
    -- The lock may have been evicted or displaced. The limit on records is 0, because it never applies.
    local function release()
      local value = value_of(key)
      return value == own and redis.call('DEL', key) or value and 2 or 0
    end
    code = set and with_copies({ key }, { base, max_ttl, 0, 'release', own }, release) or release()
  elseif not may_grant then
    code = -2
  elseif name and redis.call('ZRANK', set, name) then
    code = with_copies({ key }, { base, max_ttl, 0, started, own }, function()
      return redis.call('SET', key, own, 'NX', 'PX', ttl) and 1 or 0
    end)
  else
    local reply = redis.pcall('SET', key, own, 'NX', 'PX', ttl)
    code = not reply and 0 or reply.err and 3 or 1
    if name and code == 1 then
      -- Formatting a score costs about as much as a command, and most locks have the same TTL.
      if ttl ~= scored_ttl then
        scored_ttl, score = ttl, string.format('%.3f', (now + math.min(ttl, max_ttl)) / 1000)
      end
      redis.call('ZADD', set, score, name, score, name .. ' ' .. own)
    end
  end
  if code == 1 and not is_release and ARGV[2 * requests + 5] then
    -- A server evicts nothing during a script, so the first grant's count applies to all.
    is_count_same = is_count_same or not has_evicted(record)
    may_grant, code = is_count_same, is_count_same and 1 or -2
  end
  codes[i], are_all_done = code, are_all_done and code == 1
end
return are_all_done and 1 or codes
