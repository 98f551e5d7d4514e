-- Inspect a queue. Read-only.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'state', 'after', 'job', 'jobs', 'summaries', 'running' or 'types'
--
-- 'state'  ARGV[2] 'ended' also counts finished jobs, which reads thousands of keys. Returns {outstanding, missing,
--          marker, group, running, ID with the earliest claim expiry, lowest outstanding batch after `stored`,
--          ready plus delayed, milliseconds since the last poll (-1 for never), high, normal, low, delayed, running
--          without a valid claim, time the oldest ready job became ready, next due time, status counts of :completed
--          and :failed, current time}. Absent values are ''.
-- 'after'  ARGV[2] batch number, ARGV[3] limit. Returns the outstanding IDs of later batches, newest first.
-- 'job'    ARGV[2] ID. Returns {id, deadline or '', flat field list}, or {} for an unknown job.
-- 'jobs'   ARGV[2] status, ARGV[3] limit, ARGV[4] offset. Returns a list in the format of 'job'.
-- 'summaries'  ARGV[2…] IDs. Like 'jobs', without the fields that may be large.
-- 'running'  ARGV[2…] IDs. Returns those of the jobs that are running.
-- 'types'  ARGV[2] status, ARGV[3] priority of ready jobs, ARGV[4] offset from the tail, ARGV[5] limit, ARGV[6] latest
--          enqueue time, ARGV[7] latest promotion (each '' for any). The offset and limit apply only to ready
--          and delayed jobs. Returns {1 if there may be more, IDs, their types, their ranks}, as JSON arrays ({} if
--          empty), which clients parse fastest. The type is false if the ID does not match. If ARGV[8…] are IDs, it
--          reads only those jobs, and ignores ARGV[3] to ARGV[5].

local n, time = sizes(), clock()

local function describe(id) return {id, call('ZSCORE', claims, id) or '', call('HGETALL', job .. id)} end

local function unqueued(status)  -- the IDs that may have a status other than ready and delayed
  if status ~= 'running' then return call('ZREVRANGE', status == 'completed' and completed or failed, 0, -1) end
  local ids = call('HKEYS', processing)
  table.sort(ids)
  return ids
end

if ARGV[1] == 'types' then
  local status, last, limit = ARGV[2], -1 - ARGV[4], tonumber(ARGV[5])
  local added_by, ready_by = tonumber(ARGV[6]), tonumber(ARGV[7])
  local named = #ARGV > 7 and {unpack(ARGV, 8)}
  local chunk = not named and (status == 'ready' and call('LRANGE', list_of(ARGV[3]), last - limit + 1, last)
    or status == 'delayed' and call('ZRANGE', delayed, last - limit + 1, last))
  local ids, types, ranks, pcall = named or chunk or unqueued(status), {}, {}, redis.pcall
  for at, id in ipairs(ids) do  -- runs for every job of a backlog, so it avoids calls
    local found = pcall('HMGET', job .. id, ':status', ':added', 'type', ':due', ':since', ':by', 'lifo')
    local due, since = tonumber(found[4]), tonumber(found[5])
    -- A delayed job stays so until a worker promotes it. Once it has been claimed, ':since' no longer says when.
    local promoted = due and (found[6] and due or since)
    local is_later = added_by and (tonumber(found[2]) or 0) > added_by or ready_by and (promoted or 0) > ready_by
    types[at] = found[1] == status and #id == 36 and not is_later and (found[3] or '')
    -- The rank ascends in listing order, and is constant while the job keeps its status.
    if status == 'delayed' then
      ranks[at] = due or 0
    elseif status == 'running' then
      ranks[at] = 0
    elseif status == 'ready' and not found[6] and found[7] ~= '1' then
      ranks[at] = since or 0
    else  -- newest first: finished jobs, and the LIFO and released jobs, which are pushed to the head of their list
      ranks[at] = -(since or 0)
    end
  end
  return {chunk and #chunk == limit and 1 or 0, cjson.encode(ids), cjson.encode(types), cjson.encode(ranks)}
elseif ARGV[1] == 'summaries' then
  local names = {':status', ':since', ':added', ':due', ':count', ':attempts', ':by', ':error',
    'type', 'subject', 'priority', 'outboxcontext'}
  local found = {}
  for at = 2, #ARGV do
    local values, fields = job_fields(ARGV[at], unpack(names)), {}
    for field, name in ipairs(names) do
      if values[field] then fields[#fields + 1], fields[#fields + 2] = name, values[field] end
    end
    local deadline = values[1] == 'running' and call('ZSCORE', claims, ARGV[at]) or ''
    if values[1] then found[#found + 1] = {ARGV[at], deadline, fields} end
  end
  return found
elseif ARGV[1] == 'running' then
  local found = {}
  for at = 2, #ARGV do
    if job_fields(ARGV[at], ':status')[1] == 'running' then found[#found + 1] = ARGV[at] end
  end
  return found
elseif ARGV[1] == 'after' then
  return call('ZREVRANGEBYSCORE', batches, '9007199254740992', '(' .. ARGV[2], 'LIMIT', 0, ARGV[3])
elseif ARGV[1] == 'job' then
  return job_fields(ARGV[2], ':status')[1] and describe(ARGV[2]) or {}
elseif ARGV[1] == 'jobs' then
  local status, max_count, skip, ids, found = ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4]), {}, {}
  if status == 'ready' then
    for _, list in ipairs({high, normal, low}) do
      local length = call('LLEN', list)
      local page = call('LRANGE', list, skip, skip + max_count - #ids - 1)
      if #ids < max_count then for _, id in ipairs(page) do ids[#ids + 1] = id end end
      skip = math.max(0, skip - length)
    end
  elseif status == 'delayed' then
    ids = call('ZRANGE', delayed, skip, skip + max_count - 1)
  else
    for _, id in ipairs(unqueued(status)) do
      if job_fields(id, ':status')[1] == status then
        if skip > 0 then skip = skip - 1 elseif #ids < max_count then ids[#ids + 1] = id end
      end
    end
  end
  for _, id in ipairs(ids) do if job_fields(id, ':status')[1] then found[#found + 1] = describe(id) end end
  return found
end

local marker, outstanding = read_marker(n)
local missing = count_missing(n, outstanding)
local consumer = call('HMGET', metadata, 'group', 'asked')
local epoch, stored = string.match(call('HGET', metadata, 'stored') or '', '^(%d+):(%d+)$')
local from = epoch and epoch == string.match(marker, '^%d+') and '(' .. stored or '-inf'
local lowest = call('ZRANGEBYSCORE', batches, from, '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2] or ''
local oldest
for _, list in ipairs({high, normal, low}) do
  for _, at in ipairs({0, -1}) do
    local id = call('LINDEX', list, at)
    local since = id and tonumber(job_fields(id, ':since')[1])
    if since then oldest = math.min(oldest or since, since) end
  end
end
local expired = call('ZCOUNT', claims, '-inf', format_ms(time))
local counts = {}
for _, key in ipairs(ARGV[2] == 'ended' and {completed, failed} or {}) do
  for _, id in ipairs(call('ZRANGE', key, 0, -1)) do
    local status = job_fields(id, ':status')[1] or 'failed'
    counts[status] = (counts[status] or 0) + 1
  end
end
local flat = {}
for status, count in pairs(counts) do flat[#flat + 1], flat[#flat + 2] = status, count end
return {
  outstanding or n.all, missing, marker, consumer[1] or '', n.processing, call('ZRANGE', claims, 0, 0)[1] or '',
  lowest == 'inf' and '' or lowest, n.ready + n.delayed,
  consumer[2] and format_int(math.max(0, time - (tonumber(consumer[2]) or 0))) or '-1',
  n.high, n.normal, n.low, n.delayed,
  expired + math.max(0, n.processing - n.claims), oldest and format_int(oldest) or '',
  call('ZRANGE', delayed, 0, 0, 'WITHSCORES')[2] or '', flat, format_ms(time),
}
