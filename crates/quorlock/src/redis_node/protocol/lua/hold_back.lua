-- Blocks new readers while a writer waits for a lock, or lifts the block when the writer stops
-- waiting. Existing readers are not affected and can still renew their leases.
--
-- The block is stored in a writer-intent key (`quorlock:bar:NAME`). It is separate from the lock
-- key so that it still applies after the last reader has left and before the writer has acquired
-- the lock. Its value is `UNTIL.WRITER`: the Unix time in milliseconds at which the block ends, and
-- digits that identify the writer. Older versions parse that as a decimal number.
--
-- Only the writer at the front of the wait queue calls this script, so the key has one owner. If
-- there are several anyway, the last one replaces the others, and never prolongs their blocks.
--
-- KEYS     the lock keys, which the script does not access, then their writer-intent keys
-- ARGV[1]  a lock value that identifies this writer
-- ARGV[2]  how long to block new readers, in milliseconds, or 0 to lift this writer's block
--
-- Reply: always 1.

local time, span = redis.call('TIME'), tonumber(ARGV[2])
local new_end = time[1] * 1000 + math.floor(time[2] / 1000) + span
local writer = string.gsub(string.sub(ARGV[1], -16), '.', function(char)
  return string.byte(char) % 10
end)
for _, key in ipairs({ unpack(KEYS, #KEYS / 2 + 1) }) do
  local block_end, owner = string.match(redis.call('GET', key) or '', '^(%d*)%.?(%d*)')
  if span == 0 and owner == writer then
    redis.call('DEL', key)
  elseif span > 0 and new_end >= (tonumber(block_end) or 0) then
    redis.call('SET', key, string.format('%.0f.%s', new_end, writer), 'PX', ARGV[2])
  end
end
return 1
