-- Makes wrk count responses by status and print its result as one line of JSON. For one thread.
allowed, denied, failed = 0, 0, 0
local worker

function setup(thread)
  worker = thread
end

function response(status)
  if status == 200 then
    allowed = allowed + 1
  elseif status == 429 then
    denied = denied + 1
  else
    failed = failed + 1
  end
end

function done(summary, latency)
  local broken = summary.errors.connect + summary.errors.read + summary.errors.write
  print(string.format('{"seconds": %f, "allowed": %d, "denied": %d, "failed": %d, "median_us": %d}',
    summary.duration / 1e6, worker:get("allowed"), worker:get("denied"), worker:get("failed") + broken,
    latency:percentile(50)))
end
