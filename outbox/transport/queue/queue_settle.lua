-- Acknowledge jobs, update the outcome of jobs that already left the queue, or cancel one. Works when memory is full.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'ack' (requires the claim token), 'settle' (skips outstanding jobs) or 'cancel'
-- ARGV[2]  size limit of :completed and of :failed
-- ARGV[3]  a flat MessagePack list with, per job, the ID, token, status, result and error ('' for none)
--
-- 'ack' returns the IDs whose claims were lost. 'cancel' returns the previous status, '' for an unknown job.

local n, now = sizes(), format_int(clock())
local mode, max_count = ARGV[1], tonumber(ARGV[2])
local dequeued, reply, can_notify = {}, {}, true
local finished = {[completed] = {}, [failed] = {}}

local function notify(status, id)  -- best effort: channel permissions may be missing
  if can_notify then can_notify = type(redis.pcall('PUBLISH', base .. ':events', status .. ' ' .. id)) == 'number' end
end

local function finish(id, status, result, error, is_update)  -- is_update: the job had already left the queue
  local history = status == 'completed' and completed or failed
  if is_update then call('ZREM', history == failed and completed or failed, id) end
  local key = job .. id
  call('HSET', key, ':status', status, ':since', now)
  call('HDEL', key, 'data', ':result', ':error')
  if result ~= '' then call('HSET', key, ':result', result) end
  if error ~= '' then call('HSET', key, ':error', error) end
  finished[history][#finished[history] + 1], finished[history][#finished[history] + 2] = now, id
  notify(status, id)
end

local outcomes = cmsgpack.unpack(ARGV[3])
for at = 1, #outcomes, 5 do
  local id, token, status, result, error = unpack(outcomes, at, at + 4)
  local found = job_fields(id, ':status', ':token', 'priority')
  local previous = found[1] or ''
  if mode == 'ack' then
    if previous == 'running' and found[2] == token then
      finish(id, status, result, error, false)
      dequeued[#dequeued + 1] = id
    elseif is_outstanding(previous) then
      reply[#reply + 1] = id
    end
  elseif mode == 'settle' then
    -- A worker's late retry report must not overwrite a cancellation or completion.
    local stale = status == 'waiting' and (previous == 'cancelled' or previous == 'completed')
    if previous ~= '' and not is_outstanding(previous) and not stale then finish(id, status, result, error, true) end
  else
    local removed = (previous == 'ready' and call('LREM', list_of(found[3]), 1, id))
      or (previous == 'delayed' and call('ZREM', delayed, id)) or 0
    if removed > 0 or previous == 'waiting' then finish(id, 'cancelled', '', '', previous == 'waiting') end
    if removed > 0 then dequeued[#dequeued + 1] = id end
    if removed > 0 and previous == 'delayed' and call('HEXISTS', metadata, 'stored') == 1 then
      redis.pcall('ZADD', cancelled, now, id)  -- best effort: the ledger also prevents the job from running
    end
    reply = previous
  end
end
if #dequeued > 0 then
  in_chunks('HDEL', processing, dequeued)
  in_chunks('ZREM', claims, dequeued)
  in_chunks('ZREM', batches, dequeued)
  call('HINCRBY', metadata, 'ended', #dequeued)
end
for key, ids in pairs(finished) do
  in_chunks('ZADD', key, ids)
  if #ids > 0 then trim(key, max_count) end
end
return reply
