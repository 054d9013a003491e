-- A helper function that is prepended to the scripts that create the keys of an exclusive lock.
--
-- Sets the first `count` of `keys` to the lock value ARGV[1] with the TTL ARGV[2], and returns true.
-- If one of them exists, deletes those that it has set and returns false.
--
-- Callers with several keys first check that all are free, so that a denial writes nothing and wakes
-- no waiter. They still need `NX` on a server that runs other commands during a script, as Garnet
-- does by default.
local function set_all(keys, count)
  for i = 1, count do
    if not redis.call('SET', keys[i], ARGV[1], 'NX', 'PX', ARGV[2]) then
      for written = 1, i - 1 do
        if redis.call('GET', keys[written]) == ARGV[1] then
          redis.call('DEL', keys[written])
        end
      end
      return false
    end
  end
  return true
end

