-- Helper functions that are prepended to the scripts that write fence counters.
--
-- Sets a fence counter and keeps it for at least `retention` milliseconds. The counter's TTL is
-- never shortened, because an earlier holder's lock may last longer.
local function set_counter(counter, number, retention)
  local left = redis.call('PTTL', counter)
  redis.call('SET', counter, number, 'PX', string.format('%.0f', math.max(left, tonumber(retention))))
end

-- Raises lower or missing counters to the fencing token, and refreshes the TTL of all counters. The
-- counters are the elements of KEYS after the first `locks`. This is only an optimization that
-- saves the next holder a second round trip, so counters that cannot be written are skipped.
local function raise_counters(locks, fencing_token, retention)
  for i = locks + 1, #KEYS do
    local before = redis.pcall('GET', KEYS[i])
    local number = type(before) == 'string' and string.match(before, '^%d+$') and tonumber(before)
    if number and number >= tonumber(fencing_token) then
      pcall(set_counter, KEYS[i], before, retention)
    elseif number or before == false then
      pcall(set_counter, KEYS[i], fencing_token, retention)
    end
  end
end

