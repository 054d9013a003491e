-- Reads one page of a history or a list of jobs.
--
-- Pages are ordered by member, because ranks change whenever a job runs.
--
-- KEYS[1]  the sorted set
-- ARGV[1]  the size of the largest valid set
-- ARGV[2]  the number of members in a full page
-- ARGV[3]  the length of the longest valid member
-- ARGV[4]  the last member of the previous page, if there is one
--
-- Reply: the expiry or `missing`, then `intact` or `damaged`, then `more` or `last`, and then
-- alternating members and scores.

-- The client disconnects if replies keep exceeding 64 times the size of its requests.
local bytes_left = 64 * 1024

local all = read('ZRANGE', KEYS[1], '0', ARGV[1])
if not all then
  return { 'missing', 'damaged', 'last' }
end
local health = #all > tonumber(ARGV[1]) and 'damaged' or 'intact'
local members, longest = {}, tonumber(ARGV[3])
for _, member in ipairs(all) do
  if #member > longest then
    health = 'damaged'
  elseif not ARGV[4] or member > ARGV[4] then
    members[#members + 1] = member
  end
end
table.sort(members)

local reply = { expiry_of(KEYS[1]), health, 'last' }
for place, member in ipairs(members) do
  if place > tonumber(ARGV[2]) or bytes_left <= 0 then
    reply[3] = 'more'
    break
  end
  local score = redis.call('ZSCORE', KEYS[1], member)
  -- Redis returns a score as a string, and Dragonfly as a number.
  if type(score) == 'number' then
    score = string.format('%.0f', score)
  end
  reply[#reply + 1] = member
  reply[#reply + 1] = score
  bytes_left = bytes_left - #member
end
return reply
