-- The script of wrk: sends a `Request` of clusters.py repeatedly, and prints the result as a last line of JSON.
-- Arguments: METHOD PATH BODY NAME_PREFIX OBJECT_COUNT CONNECT_SECONDS

local ffi = require("ffi")
ffi.cdef("int clock_gettime(int clock, long *timespec);")
local CLOCK_MONOTONIC = 1
local timespec = ffi.new("long[2]")

local method, path, body, prefix, objects, start_ms
local sent = 0

local function now_ms()
  ffi.C.clock_gettime(CLOCK_MONOTONIC, timespec)
  return tonumber(timespec[0]) * 1e3 + tonumber(timespec[1]) / 1e6
end

function init(args)
  method, path, body, prefix, objects = unpack(args)
  start_ms = now_ms() + args[6] * 1e3
end

-- Holds the first requests back. Otherwise they wait for wrk's other TLS handshakes, which distorts a short load.
function delay()
  return math.max(0, start_ms - now_ms())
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
  local format = '{"succeeded": %d, "failed": %d, "elapsed_s": %f, "p99_ms": %f}'
  print(format:format(summary.requests - errors.status, failed, summary.duration / 1e6, latency:percentile(99) / 1e3))
end
