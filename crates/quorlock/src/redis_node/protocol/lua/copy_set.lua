-- Helper functions that are prepended to the scripts that add copies. See `copy_format.lua` for the set.
--
-- Returns whether clients have copied every lock since `started`, given the stored count of evictions and
-- the first members of the set with their scores.
local function is_intact(count, oldest, started)
  return has_mark(count) and oldest[1] == '' and -oldest[2] == tonumber(started)
end

-- Removes the expired ones among the `oldest` members. A request adds at most two members per key, so
-- examining as many keeps up with any number of dead clients.
local function sweep(set, oldest, now)
  local first = oldest[1] == '' and 3 or 1
  -- A copy has two members, each with its score, and must not be split.
  local last = #oldest - (#oldest - first + 1) % 4
  for i = first, last, 2 do
    if expiry_of_score(oldest[i + 1]) >= now then
      break
    end
    redis.pcall('ZREM', set, oldest[i])
  end
end

