-- For wrk: appends of 100 B to one stream. The arguments are the path and the form of the body:
-- `plain` for /v1/stream/, `records` for /v1/streams/, `s2-lite` for the same with a basin, or
-- `log` for /v1/log/append, which appends to the stream `log`.
-- With `s2-lite`, a third argument replaces the body.

local request_text

function init(arguments)
  local path, form = arguments[1], arguments[2]
  local record = string.rep("x", 100)
  local records = '"records":[{"body":"' .. record .. '"}]'
  local bodies = {
    plain = record,
    records = "{" .. records .. "}",
    ["s2-lite"] = arguments[3] or "{" .. records .. "}",
    log = '[{"stream":"log",' .. records .. "}]",
  }
  local headers = { ["Content-Type"] = form == "plain" and "application/octet-stream" or "application/json" }
  if form == "s2-lite" then
    headers["s2-basin"] = "benches-http"
  end
  request_text = wrk.format("POST", path, headers, assert(bodies[form], "unknown form of the body"))
end

function request()
  return request_text
end

function done(summary, latency)
  local errors = summary.errors
  local failed = errors.status + errors.connect + errors.read + errors.write + errors.timeout
  local line = "rate %.0f p50_ms %.2f p99_ms %.2f failed %d appends %d\n"
  local ms = function(share) return latency:percentile(share) / 1000 end
  io.write(line:format(summary.requests / summary.duration * 1e6, ms(50), ms(99), failed, summary.requests))
end
