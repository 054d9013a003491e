-- Blocks new readers while a writer waits for a lock, or lifts the block when the writer stops
-- waiting. Existing readers are not affected and can still renew their leases.
--
-- The block is stored in a writer-intent key (`quorlock:bar:NAME`). It is separate from the lock
-- key so that it still applies after the last reader has deleted the lock key and before the writer
-- has acquired it. Its value has the form `UNTIL.WRITERS`: the Unix time in milliseconds at which
-- the block ends, then a group of digits for each waiting writer. Older versions write only
-- `UNTIL`, and can still parse the longer form as a decimal number.
--
-- A waiting writer calls this script repeatedly. It can block readers for at most ten times ARGV[2]
-- in total. After that, new readers are admitted until the writer-intent key expires.
--
-- KEYS     the lock keys, then their writer-intent keys
-- ARGV[1]  a lock value that identifies this writer
-- ARGV[2]  how long to block new readers, in milliseconds, or 0 to lift this writer's block
--
-- Reply: always 1. No block is set for a lock key that has no readers.

local locks, span = #KEYS / 2, tonumber(ARGV[2])
local writer = string.gsub(string.sub(ARGV[1], -16), '.', function(char)
  return string.byte(char) % 10
end)
for i = 1, locks do
  local intent_key, has_readers = KEYS[locks + i], redis.pcall('GETRANGE', KEYS[i], 0, 35) == READERS
  local block_end, writers = string.match(redis.call('GET', intent_key) or '', '^(%d+)%.?(%d*)$')
  if writers == '' then
    -- An older version set this key and will delete it. The placeholder keeps this script from
    -- doing so.
    writers = '0'
  end
  local left = block_end and redis.call('PTTL', intent_key) or 11 * span
  local first, last = string.find(writers or '', writer, 1, true)
  if span > 0 and has_readers then
    block_end = math.max(block_end or 0, now + math.min(span, left - span))
    writers = (writers or '') .. (first and '' or writer)
  elseif span == 0 and first then
    writers = string.sub(writers, 1, first - 1) .. string.sub(writers, last + 1)
  else
    block_end = nil
  end
  if block_end and writers == '' then
    redis.call('DEL', intent_key)
  elseif block_end then
    redis.call('SET', intent_key, string.format('%.0f.%s', block_end, writers), 'PX', string.format('%.0f', math.max(left, 1)))
  end
end
return 1
