-- Reads, claims or gives up the priority for a lock. A call that cannot use the wait queue claims
-- it, so that other calls let it go first. The oldest claimant wins.
--
-- This script needs only the ACL permissions that read locks need.
--
-- KEYS[1]  the claim: when its call began, in microseconds, then a space and its lock value
-- KEYS[2]  the key that exists while the wait queue is spread (see `queue.lua`)
-- ARGV[1]  a lock value that identifies the call
-- ARGV[2]  the TTL of a claim in milliseconds, or 0 to give up the call's claim. Nothing follows a 0.
-- ARGV[3]  how long the call has waited, in microseconds
-- ARGV[4]  1 to claim the priority, 0 to only read it
--
-- Reply: 1 after giving up, otherwise { claimant, spread }
--   claimant  a variant of `Claimant` in `queue.rs`, numbered from 0
--   spread    for how many more milliseconds the queue is spread

local NOBODY, NOT_OLDER, OLDER, MUCH_OLDER = 0, 1, 2, 3
local MUCH_OLDER_MICROS = 500000

local claimed_since, owner = string.match(redis.call('GET', KEYS[1]) or '', '^(%d+) (.*)$')
if ARGV[2] == '0' then
  if owner == ARGV[1] then
    redis.call('DEL', KEYS[1])
  end
  return 1
end

local claimant = NOBODY
if owner == ARGV[1] and ARGV[4] ~= '1' then
  claimant = NOT_OLDER
elseif owner or ARGV[4] == '1' then
  local time = redis.call('TIME')
  local began = time[1] * 1000000 + time[2] - ARGV[3]
  local lead = owner and owner ~= ARGV[1] and began - claimed_since or 0
  claimant = lead > MUCH_OLDER_MICROS and MUCH_OLDER or lead > 0 and OLDER or NOT_OLDER
  if claimant == NOT_OLDER and ARGV[4] == '1' then
    redis.call('SET', KEYS[1], string.format('%.0f %s', math.max(began, 0), ARGV[1]), 'PX', ARGV[2])
  end
end
return { claimant, math.max(redis.call('PTTL', KEYS[2]), 0) }
