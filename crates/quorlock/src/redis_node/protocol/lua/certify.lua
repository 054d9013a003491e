-- Confirms a fencing token on a node that granted the lock with a lower fence counter, by raising
-- the counters to the token.
--
-- Every key must still hold the lock value, and every counter must be unchanged since the grant.
-- This proves that no other client has acquired the lock on this node in the meantime.
--
-- KEYS     the lock keys, then their fence counters
-- ARGV[1]  the lock value
-- ARGV[2]  the counter value that this node reported when it granted the lock
-- ARGV[3]  the fencing token
-- ARGV[4]  how long to keep the counters, in milliseconds
--
-- Reply:
--   1  Confirmed. Every counter equals the fencing token.
--   0  Denied. Nothing was changed.

local locks = #KEYS / 2
for i = 1, locks do
  if value_of(KEYS[i]) ~= ARGV[1] or value_of(KEYS[locks + i]) ~= ARGV[2] then
    return 0
  end
end
for i = locks + 1, #KEYS do
  set_counter(KEYS[i], ARGV[3], ARGV[4])
end
return 1
