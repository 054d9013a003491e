-- Measures the sets of copies. The script is read-only, and needs only the documented permissions, which
-- do not include `MEMORY USAGE`.
--
-- KEYS[1]  the key of the membership record
-- ARGV[1]  the server's `maxmemory`
--
-- Reply: their estimated size in bytes, and 1 if the copies of locks have begun or else 0. If the limit on records is reached, two numbers of seconds follow
-- for the record that loses its copy next: its remaining lifetime, and its age if it states its time.

-- What the server needs for a member of a large sorted set, apart from its text.
local MEMBER_OVERHEAD = 100
local SAMPLED_COPIES = 50

local function size_of(set)
  local last = redis.call('ZRANGE', set, -1, -1)[1]
  if not last then
    return 0
  end
  local members, sampled = redis.call('ZRANK', set, last) + 1, 0
  for sample = 0, SAMPLED_COPIES - 1 do
    local rank = math.floor((members - 1) * sample / SAMPLED_COPIES)
    sampled = sampled + #table.concat(redis.call('ZRANGE', set, rank, rank + 1))
  end
  return members * (sampled / (2 * SAMPLED_COPIES) + MEMBER_OVERHEAD)
end

local base = string.gsub(KEYS[1], '^quorlock:marker:', 'quorlock:queue:')
local are_locks_copied = has_mark(redis.call('GET', base .. ':evictions'))
local reply = { size_of(base .. ':copies') + size_of(base .. HISTORY_SET), are_locks_copied and 1 or 0 }
local member, left = next_to_drop(base .. ':copies', ARGV[1])
if member then
  local length, rest = string.match(member, '^(%d+):(.*)$')
  local written_at = tonumber(string.match(rest, '^%S+ (%d+)', length + 2))
  reply[3] = left / 1000
  reply[4] = written_at and math.max(redis.call('TIME')[1] - written_at / 1000, 0)
end
return reply
