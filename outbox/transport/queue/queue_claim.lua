-- Claim ready or expired jobs, or list those of a dead process. A claim atomically moves the ID and writes the token,
-- deadline and count. Works when memory is full.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'ready'    promote due jobs, then claim the next ready ones
--          'overdue'  claim expired jobs; a job in :processing without a claim first gets one, which must expire
--          'left'     list the jobs of a process (read-only)
--          'reclaim'  requeue jobs that expired over half a claim period ago, without claiming them
-- ARGV[2]  claim period in milliseconds
-- ARGV[3]  maximum number of jobs
-- ARGV[4]  size limit of :failed
-- ARGV[5]  group
-- ARGV[6]  process
-- ARGV[7]  token for the new claims
-- ARGV[8]  'overdue': minimum milliseconds since the last renewal
--          'ready': bytes of field values after which to stop
-- ARGV[9]  'overdue': start time of the scan ('' for now); jobs claimed since are skipped
--
-- Returns {jobs, lost, detail}. `jobs` is flat, because the server allocates a reply buffer per nested list. It has,
-- per job, id:token, the count, the number of items that follow, and the names and values of the wire fields.
-- `lost` lists IDs that had no data and were moved to :failed. `detail` depends on the mode:
--   'ready'    milliseconds until the next job is due (-1 for none)
--   'overdue'  start time of the scan ('' if finished)
--   'reclaim'  number of requeued jobs
-- In the mode 'ready', a fourth item follows if there are jobs: a list of the owning outbox, or of false.

local n, time = sizes(), clock()
local mode, claim_ms, max_count = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local history_size, group, process, token = tonumber(ARGV[4]), ARGV[5], ARGV[6], ARGV[7]
if mode ~= 'reclaim' then
  local owner_error = check_owner(group)
  if owner_error then return owner_error end
end
local now, deadline = format_int(time), format_ms(time + claim_ms)
local jobs, job_count, lost, running, deadlines = {}, 0, {}, {}, {}

local room = mode == 'ready' and tonumber(ARGV[8]) or 16 * 2 ^ 20  -- READ_BYTES in types.py

local function deliver(id, claim_token, count)
  local fields, header = call('HGETALL', job .. id), #jobs + 3
  local last = header
  for at = 1, #fields, 2 do
    if string.sub(fields[at], 1, 1) ~= ':' then
      jobs[last + 1], jobs[last + 2] = fields[at], fields[at + 1]
      last, room = last + 2, room - #fields[at + 1]
    end
  end
  jobs[header - 2], jobs[header - 1], jobs[header] = id .. ':' .. claim_token, count, last - header
  job_count = job_count + 1
end

local function claim_job(id, count)
  deliver(id, token, count)
  call('HSET', job .. id, ':status', 'running', ':since', now, ':count', count, ':token', token, ':by', process)
  running[#running + 1], running[#running + 2] = id, process
  deadlines[#deadlines + 1], deadlines[#deadlines + 2] = deadline, id
end

local relayed = call('HEXISTS', metadata, 'batch') == 1

local function fail_lost_job(id)  -- fail a job without data; with a relay it stays outstanding, so the loss is detected
  lost[#lost + 1] = id
  if not relayed and call('ZREM', batches, id) == 1 then call('HINCRBY', metadata, 'ended', 1) end
  local reply = redis.pcall('HSET', job .. id, ':status', 'failed', ':since', now, ':error', 'its data are lost')
  if type(reply) == 'number' then
    call('ZADD', failed, now, id)
  end
end

local function drop_claim(id)
  call('HDEL', processing, id)
  call('ZREM', claims, id)
end

local function ready() return n.high + n.normal + n.low end

local function count_ready() n.high, n.normal, n.low = call('LLEN', high), call('LLEN', normal), call('LLEN', low) end

local function promote()  -- move due jobs to the ready lists, in due order
  local ids = call('ZRANGEBYSCORE', delayed, '-inf', format_int(math.floor(time)), 'LIMIT', 0, math.max(max_count, 500))
  for _, id in ipairs(ids) do
    local found = job_fields(id, ':status', 'priority', 'lifo')
    if found[1] == 'delayed' then call('HSET', job .. id, ':status', 'ready', ':since', now) end
    call(found[3] == '1' and 'LPUSH' or 'RPUSH', list_of(found[2]), id)
  end
  if #ids > 0 then
    in_chunks('ZREM', delayed, ids)
    count_ready()
  end
end

-- Of every 16 claims, one prefers low priority and four prefer normal priority.
local orders = {high = {'high', 'normal', 'low'}, normal = {'normal', 'high', 'low'}, low = {'low', 'normal', 'high'}}
local function next_ids()
  local rotation = tonumber(call('HGET', metadata, 'turn')) or 0
  local remaining, from, wanted = {high = n.high, normal = n.normal, low = n.low}, {}, {high = 0, normal = 0, low = 0}
  for at = 1, math.min(max_count, ready()) do
    local step = (rotation + at) % 16
    for _, priority in ipairs(orders[step == 0 and 'low' or step % 4 == 2 and 'normal' or 'high']) do
      if remaining[priority] > 0 then
        remaining[priority], wanted[priority] = remaining[priority] - 1, wanted[priority] + 1
        from[at] = priority
        break
      end
    end
  end
  local popped, at, ids = {}, {high = 0, normal = 0, low = 0}, {}
  for priority, count in pairs(wanted) do
    if count > 0 then popped[priority] = call('LPOP', list_of(priority), count) end
  end
  for _, priority in ipairs(from) do
    at[priority] = at[priority] + 1
    ids[#ids + 1] = popped[priority][at[priority]]
  end
  if #ids > 0 then call('HINCRBY', metadata, 'turn', #ids) end
  return ids, from
end

local function put_back(ids, from, first)  -- undo next_ids for the IDs from position `first`
  for at = #ids, first, -1 do call('LPUSH', list_of(from[at]), ids[at]) end
  call('HINCRBY', metadata, 'turn', first - 1 - #ids)
end

local detail = ''
if mode == 'ready' then
  promote()
  local scanned, wanted = 0, max_count
  while job_count < wanted and room > 0 and ready() > 0 and scanned < wanted + 1000 do
    max_count = wanted - job_count
    local ids, from = next_ids()
    for at, id in ipairs(ids) do
      if room <= 0 then
        put_back(ids, from, at)
        break
      end
      scanned = scanned + 1
      local found = job_fields(id, ':status', ':count')
      if found[1] == 'ready' then claim_job(id, (tonumber(found[2]) or 0) + 1)
      elseif not found[1] then fail_lost_job(id) end  -- any other status: the ID was pushed externally
    end
    count_ready()
  end
  local due = call('ZRANGE', delayed, 0, 0, 'WITHSCORES')[2]
  detail = ready() > 0 and 0 or due and math.max(0, math.ceil(tonumber(due) - time)) or -1
  if time - (tonumber(call('HGET', metadata, 'asked')) or 0) > 5000 then call('HSET', metadata, 'asked', now) end
elseif mode == 'left' then
  local ids, all = {}, call('HGETALL', processing)
  for at = 1, #all, 2 do if all[at + 1] == process then ids[#ids + 1] = all[at] end end
  table.sort(ids)
  for _, id in ipairs(ids) do
    local found = job_fields(id, ':token', ':count', ':status')
    if found[3] == 'running' and job_count < max_count then deliver(id, found[1], tonumber(found[2])) end
  end
else
  if n.processing > n.claims then  -- recreate missing claims so that their owners can renew them
    local recreated = 0
    for _, id in ipairs(call('HKEYS', processing)) do
      if recreated < 128 and not call('ZSCORE', claims, id) then
        call('ZADD', claims, deadline, id)
        recreated = recreated + 1
      end
    end
  end
  local scan_start = tonumber(ARGV[9]) or time
  local limit = mode == 'reclaim' and format_ms(time - claim_ms / 2) or format_ms(scan_start - ARGV[8] + claim_ms)
  local ids = call('ZRANGEBYSCORE', claims, '-inf', '(' .. limit, 'LIMIT', 0, max_count)
  local requeued = {}
  for _, id in ipairs(ids) do
    if room <= 0 then break end
    local found = job_fields(id, ':status', ':count', 'priority')
    local count = tonumber(found[2]) or 0
    if found[1] ~= 'running' then
      drop_claim(id)
      if not found[1] then fail_lost_job(id) end
    elseif mode == 'overdue' then
      claim_job(id, count + 1)
    elseif count > 1 then  -- possible poison job: leave it to be claimed and run in isolation
      call('ZADD', claims, format_ms(time), id)
    else
      drop_claim(id)
      call('HSET', job .. id, ':status', 'ready', ':since', now, ':token', '')
      requeued[#requeued + 1] = {list_of(found[3]), id}
    end
  end
  for at = #requeued, 1, -1 do call('LPUSH', requeued[at][1], requeued[at][2]) end
  if #requeued > 0 then wake(n) end
  detail = mode == 'reclaim' and #requeued or (#ids == max_count or room <= 0) and format_ms(scan_start) or ''
end
in_chunks('HSET', processing, running)
in_chunks('ZADD', claims, deadlines)
if #lost > 0 then trim(failed, history_size) end
if mode == 'ready' and job_count > 0 then return {jobs, lost, detail, call('HMGET', metadata, 'outbox')} end
return {jobs, lost, detail or ''}
