-- Measure the memory of a stream's entries or of a queue's outstanding jobs. Read-only.
--
-- KEYS[1]  the stream, or the prefix of the queue's keys (see queue.lua)
-- ARGV[1]  'stream' or 'queue'
--
-- Returns {bytes, the part of them in delayed jobs, 1 if the server refused MEMORY USAGE and 0 otherwise}.

-- Larger streams and queues are extrapolated, which bounds the time for which the server is blocked.
local STREAM_NODES, JOBS, READ_BYTES = 10000, 32, 1048576
-- Approximate size of a job's ID in the queue's lists and sorted sets.
local INDEX_BYTES = 150

local call, refused = redis.call, 0

local function stated_bytes(key)  -- nil if the server refuses
  if refused == 1 then return nil end
  local bytes = redis.pcall('MEMORY', 'USAGE', key, 'SAMPLES', STREAM_NODES)
  if type(bytes) ~= 'table' then return bytes or 0 end
  refused = 1
end

local function field_bytes(fields)
  local bytes = 0
  for _, text in ipairs(fields) do bytes = bytes + #text end
  return bytes
end

if ARGV[1] == 'stream' then
  local first = call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1]
  if not first then return {0, 0, 0} end
  local bytes = stated_bytes(KEYS[1])
  if not bytes then
    local reply, info = call('XINFO', 'STREAM', KEYS[1]), {}
    for i = 1, #reply, 2 do info[reply[i]] = reply[i + 1] end
    bytes = info['length'] * (field_bytes(first[2]) + field_bytes(info['last-entry'][2])) / 2
  end
  return {bytes, 0, refused}
end

local outstanding = KEYS[1] .. ':batches'
local count = call('ZCARD', outstanding)
if count == 0 then return {0, 0, 0} end
local bytes, sampled = 0, 0
for rank = count - 1, 0, -math.ceil(count / JOBS) do
  local key = KEYS[1] .. ':job:' .. call('ZRANGE', outstanding, rank, rank)[1]
  bytes = bytes + INDEX_BYTES + (stated_bytes(key) or field_bytes(call('HGETALL', key)))
  sampled = sampled + 1
  if refused == 1 and bytes > READ_BYTES then break end
end
local mean = bytes / sampled
return {mean * count, mean * call('ZCARD', KEYS[1] .. ':delayed'), refused}
