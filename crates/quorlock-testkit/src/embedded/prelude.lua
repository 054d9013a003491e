-- Sets up the environment of a script as on a real server: the `redis` table, the standard
-- libraries, read-only globals, and errors that include a line number.
--
-- The Rust side passes in these functions:
--   line()         Returns the line that the user's script is executing.
--   sha1(text)     Returns the SHA-1 hash of `text` in hexadecimal.
--   raising(f)     Wraps `f` so that an error reply is raised instead of returned.
--   raised(error)  Returns the message if `error` is a raised error reply, and otherwise nil.
--
-- This chunk returns a function (run, script, keys, argv) that runs a script. That function returns
-- true and the script's result, or false, the error message and the line number.

local line, sha1, raising, raised = ...

-- The callback that executes a Redis command. It is only set while a script is running.
local commands

local function failure(text)
  return { err = 'ERR ' .. text }
end

local function words(...)
  local list = { ... }
  for i = 1, select('#', ...) do
    local kind = type(list[i])
    if kind == 'number' then
      -- Lua's default conversion loses digits, but a real server's does not.
      list[i] = string.format('%.17g', list[i])
    elseif kind ~= 'string' then
      return nil, failure('Lua redis lib command arguments must be strings or integers')
    end
  end
  if #list == 0 then
    return nil, failure('Please specify at least one argument for this redis lib call')
  end
  return list
end

local redis = { sha1hex = sha1 }

function redis.pcall(...)
  local list, problem = words(...)
  return problem or commands(list)
end

-- This wrapper is written in Rust, because a tail call to a Lua function would lose the caller's
-- line number.
redis.call = raising(redis.pcall)

function redis.status_reply(text)
  return { ok = text }
end

function redis.error_reply(text)
  text = string.gsub(text, '^%-', '')
  if not string.find(text, ' ', 1, true) then
    text = 'ERR ' .. text
  end
  return { err = text }
end

-- As on a real server, `xpcall` sees a raised error reply as a table, and `pcall` sees it as a
-- string.
local function plain(problem)
  local text = raised(problem)
  return text and { err = text } or problem
end

local function guarded(fine, ...)
  if fine then
    return true, ...
  end
  local problem = plain((...))
  if type(problem) == 'table' and type(problem.err) == 'string' then
    problem = problem.err
  end
  return false, problem
end

local function refuse()
  error('Attempt to modify a readonly table', 2)
end

local function readonly(content)
  return setmetatable({}, { __index = content, __newindex = refuse })
end

local globals = {
  redis = readonly(redis), string = readonly(string), table = readonly(table), math = readonly(math),
  ipairs = ipairs, pairs = pairs, next = next, select = select, unpack = unpack,
  type = type, tonumber = tonumber, tostring = tostring,
  error = error, assert = assert,
  pcall = function(...)
    return guarded(pcall(...))
  end,
  xpcall = function(f, handler)
    return xpcall(f, function(problem)
      return handler(plain(problem))
    end)
  end,
  setmetatable = setmetatable, getmetatable = getmetatable,
  rawequal = rawequal, rawget = rawget, rawset = rawset,
}

local guard = {
  __index = function(_, name)
    local value = globals[name]
    if value == nil then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    return value
  end,
  __newindex = refuse,
}

local function located(problem)
  problem = plain(problem)
  local text = type(problem) == 'table' and problem.err or 'ERR ' .. tostring(problem)
  return { text = text, line = line() }
end

return function(run, script, keys, argv)
  commands = run
  setfenv(script, setmetatable({ KEYS = keys, ARGV = argv }, guard))
  local fine, value = xpcall(script, located)
  commands = nil
  if fine then
    return true, value
  end
  return false, value.text, value.line
end
