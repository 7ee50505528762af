-- The script of wrk: sends a `Request` of clusters.py repeatedly, and prints the result as a last line of JSON.
-- Arguments: METHOD PATH BODY NAME_PREFIX OBJECT_COUNT

local method, path, body, prefix, objects
local sent = 0

function init(args)
  method, path, body, prefix, objects = unpack(args)
end

local function expand(text)
  return (text:gsub("@(%u+)@", { NAME = prefix .. sent, INDEX = sent % objects }))
end

function request()
  sent = sent + 1
  return wrk.format(method, expand(path), nil, body ~= "" and expand(body) or nil)
end

function done(summary, latency)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  local rate = (summary.requests - errors.status) / summary.duration * 1e6
  print(string.format('{"rate": %f, "p99_ms": %f, "failed": %d}', rate, latency:percentile(99) / 1000, failed))
end
