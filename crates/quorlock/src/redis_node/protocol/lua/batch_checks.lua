-- Makes the checks that apply to all acquires of a batch, and removes expired copies. `batch.lua` calls
-- this as the function `prepare_to_grant`, with its own variables as the arguments.
--
-- Returns whether locks may be granted and, if they have copies, the current time.

if record ~= '' and not is_same_process(KEYS[#KEYS], record) then
  return false
elseif not set then
  return true
end
local evictions = redis.call('GET', base .. ':evictions')
local first = redis.call('ZRANGE', set, '0', '1', 'WITHSCORES')
if not is_intact(evictions, first, started) then
  return false
end
local now = server_time()
if first[3] and expiry_of_score(first[4]) < now then
  sweep(set, redis.call('ZRANGE', set, '0', 2 * #KEYS, 'WITHSCORES'), now)
end
return true, now
