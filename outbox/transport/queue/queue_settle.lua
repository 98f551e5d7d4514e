-- Acknowledge jobs, update the outcome of jobs that already left the queue, cancel jobs, or drop the stored results.
-- Works when memory is full.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'ack' (requires the claim token), 'settle' (skips outstanding jobs), 'cancel' or 'drop' (takes no more
--          arguments)
-- ARGV[2]  size limit of :completed and of :failed
-- ARGV[3]  a flat MessagePack list with, per job, the ID, token, status, result and error ('' for none), and
--          the number of attempts
--
-- 'ack' returns the IDs whose claims were lost. 'cancel' returns a flat list of IDs and previous statuses ('' for an
-- unknown job). It may omit jobs to limit its duration, but not the first.

local RESULTS_BYTES = 8 * 1024 * 1024  -- per queue
local SMALL_BYTES = 64  -- such a result is kept, because the note that would replace it saves no memory

local n, now = sizes(), format_int(clock())
local mode, max_count = ARGV[1], tonumber(ARGV[2])
local results = base .. ':results'

local function drop_result(id)
  if #(job_fields(id, ':result')[1] or '') <= SMALL_BYTES then return end
  call('HDEL', job .. id, ':result')
  call('HSET', job .. id, ':error', 'its result was dropped to free memory')
end

if mode == 'drop' then
  for _, id in ipairs(call('ZRANGE', completed, 0, -1)) do drop_result(id) end
  return call('DEL', results)
end

local newest = redis.pcall('ZRANGE', results, -1, -1, 'WITHSCORES')
if newest.err then call('DEL', results) end  -- a key of another type must not stop acknowledgements
local total_bytes = tonumber(newest[2]) or 0
local new_results = {}
local outcomes = cmsgpack.unpack(ARGV[3])
local is_single = #outcomes == 6
-- Jobs that are cancelled in bulk leave the history first, so that they do not evict waiting and failed jobs.
local rank = mode == 'cancel' and not is_single and '0' or now
local dequeued, reply, can_notify = {}, {}, true
local finished = {[completed] = {}, [failed] = {}}

local function notify(status, id)  -- best effort: channel permissions may be missing
  if can_notify then can_notify = type(redis.pcall('PUBLISH', base .. ':events', status .. ' ' .. id)) == 'number' end
end

local function finish(id, status, result, error, attempts, is_update)  -- is_update: the job had already left the queue
  local history = status == 'completed' and completed or failed
  if is_update then call('ZREM', history == failed and completed or failed, id) end
  local key = job .. id
  call('HSET', key, ':status', status, ':since', now)
  call('HDEL', key, 'data', ':result', ':error')
  if result ~= '' then call('HSET', key, ':result', result) end
  if #result > SMALL_BYTES then
    total_bytes = total_bytes + #result
    new_results[#new_results + 1], new_results[#new_results + 2] = format_int(total_bytes), id
  end
  if error ~= '' then call('HSET', key, ':error', error) end
  if attempts > 1 then call('HSET', key, ':attempts', attempts) end
  finished[history][#finished[history] + 1], finished[history][#finished[history] + 2] = rank, id
  notify(status, id)
end

-- Removal from a list takes linear time, so one search also removes the other given jobs among the next 1,000 entries.
local unlisted, searched, given = {}, 0, nil
local function unlist(id, list)
  searched = searched + n.ready
  if is_single or not (redis.acl_check_cmd('LPOS', list, id) and redis.acl_check_cmd('LSET', list, '0', '')) then
    return call('LREM', list, 1, id) > 0  -- an installed ACL may lack those commands
  end
  if not given then
    given = {}
    for at = 1, #outcomes, 6 do given[outcomes[at]] = true end
  end
  local first, count = call('LPOS', list, id), 0
  if not first then return false end
  for offset, each in ipairs(call('LRANGE', list, first, first + 999)) do
    if given[each] then
      call('LSET', list, first + offset - 1, '')
      unlisted[each], count = true, count + 1
    end
  end
  call('LREM', list, count, '')
  searched = searched + first + 10000  -- reading the entries into Lua costs about as much as searching 10,000
  return true
end

for at = 1, #outcomes, 6 do
  local id, token, status, result, error, attempts = unpack(outcomes, at, at + 5)
  local found = job_fields(id, ':status', ':token', 'priority')
  local previous = found[1] or ''
  if mode == 'ack' then
    if previous == 'running' and found[2] == token then
      finish(id, status, result, error, attempts, false)
      dequeued[#dequeued + 1] = id
    elseif is_outstanding(previous) then
      reply[#reply + 1] = id
    end
  elseif mode == 'settle' then
    -- A worker's late retry report must not overwrite a cancellation or completion.
    local stale = status == 'waiting' and (previous == 'cancelled' or previous == 'completed')
    if previous ~= '' and not is_outstanding(previous) and not stale then
      finish(id, status, result, error, attempts, true)
    end
  elseif unlisted[id] or searched < 200000 then  -- list entries: about 5 ms
    local removed = (previous == 'ready' and (unlisted[id] or unlist(id, list_of(found[3]))))
      or (previous == 'delayed' and call('ZREM', delayed, id) > 0)
    if removed or previous == 'waiting' then finish(id, 'cancelled', '', '', 0, previous == 'waiting') end
    if removed then dequeued[#dequeued + 1] = id end
    if removed and previous == 'delayed' and call('HEXISTS', metadata, 'stored') == 1 then
      redis.pcall('ZADD', cancelled, now, id)  -- best effort: the ledger also prevents the job from running
    end
    reply[#reply + 1], reply[#reply + 2] = id, previous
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
if #new_results > 0 then
  in_chunks('ZADD', results, new_results)
  local over_size = call('ZCOUNT', results, '-inf', format_int(total_bytes - RESULTS_BYTES))
  local over_count = call('ZCARD', results) - max_count
  local oldest = call('ZPOPMIN', results, math.max(over_size, over_count))
  for at = 1, 2 * over_size, 2 do drop_result(oldest[at]) end  -- the history's size limit removes the others
end
return reply
