-- Reads the newest entries of a job's history, and its latest success. See
-- `history_write.lua` for the layout.
--
-- KEYS[1]  the job's history
-- ARGV[1]  the number of entries to read
-- ARGV[2]  the number of scheduled attempts to read, even if they are older than those entries
--
-- Reply: the node's time in milliseconds, followed by two arrays of alternating members and scores.

local all = redis.call('ZRANGE', KEYS[1], '+inf', '(0', 'BYSCORE', 'REV', 'WITHSCORES')
local newest, reserved = {}, tonumber(ARGV[2])
for place = 1, #all, 2 do
  local is_reserved = reserved > 0 and string.find(all[place], '\tschedule=', 1, true)
  if is_reserved then
    reserved = reserved - 1
  end
  if is_reserved or place < 2 * ARGV[1] then
    newest[#newest + 1] = all[place]
    newest[#newest + 1] = all[place + 1]
  end
end

local time = redis.call('TIME')
return {
  time[1] * 1000 + math.floor(time[2] / 1000),
  redis.call('ZRANGE', KEYS[1], '-inf', '0', 'BYSCORE', 'LIMIT', '0', '1', 'WITHSCORES'),
  newest,
}
