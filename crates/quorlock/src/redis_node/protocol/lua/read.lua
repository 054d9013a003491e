-- Acquires, renews or repairs a read lock on either all of its keys or none of them. The script
-- never shortens a lease. `reader_format.lua` describes how readers are stored.
--
-- KEYS     the lock keys, then their writer-intent keys if ARGV[3] is `acquire` (see
--          `hold_back.lua`), then the key of the membership record if ARGV[4] is not empty
-- ARGV[1]  the lock value
-- ARGV[2]  the TTL in milliseconds
-- ARGV[3]  `acquire`, `extend` or `repair`. `extend` requires an existing lease on every key.
--          `repair` does not, and is sent only after a quorum has renewed the lease in the same
--          round.
-- ARGV[4]  optional, `acquire` only: the membership record that the client expects
-- ARGV[5]  optional: `record-only` (see `same_process.lua`), or a count (see `evicted.lua`)
--
-- Reply (only the first changes anything):
--   { 1, left }  The reader holds every key for at least the TTL. `left` is the smallest remaining
--                time before this call in milliseconds, or 0 if a key had no lease. The fast path
--                abbreviates this to 1.
--   { 0, ms }    `acquire` only: a waiting writer blocks new readers for another `ms` milliseconds.
--   { 0, -2 }    `extend` only: the lease is missing on at least one key.
--   { -1, -2 }   At least one key holds something other than a read lock.
--   { -2, 0 }    The server may have lost a lock.
--
-- A request that arrives after its release leaves an entry for at most one TTL, which delays
-- writers but admits nobody.

local is_new = ARGV[3] == 'acquire'
local has_record = ARGV[4] and ARGV[4] ~= ''
local locks = (has_record and #KEYS - 1 or #KEYS) / (is_new and 2 or 1)
if has_record and not is_same_process(KEYS[#KEYS], ARGV[4]) then
  return { -2, 0 }
end

local all, blocked_for, missing, least = {}, 0, false, math.huge
for i = 1, locks do
  all[i] = readers_of(KEYS[i], ARGV[1], is_new)
  if not all[i] then
    return { -1, -2 }
  end
  local left = math.max((all[i].own or now) - now, 0)
  if is_new and left == 0 then
    blocked_for = math.max(blocked_for, string.match(redis.call('GET', KEYS[locks + i]) or '0', '%d+') - now)
  end
  missing = missing or (left == 0 and ARGV[3] == 'extend')
  least = math.min(least, left)
end
if missing then
  return { 0, -2 }
elseif blocked_for > 0 then
  return { 0, blocked_for }
elseif ARGV[4] and has_evicted(ARGV[4]) then
  return { -2, 0 }
end

for i = 1, locks do
  if not write_readers(KEYS[i], all[i], ARGV[1], math.max(all[i].own or 0, now + ARGV[2]), is_new) then
    for written = 1, i - 1 do
      local readers = readers_of(KEYS[written], ARGV[1])
      if readers then
        write_readers(KEYS[written], readers, ARGV[1], all[written].own or 0)
      end
    end
    return { -1, -2 }
  end
end
return { 1, least }
