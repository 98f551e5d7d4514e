-- Publish one batch to one queue with a compare-and-set on the marker. Like publish.lua, it can also just read or
-- update the marker. It also enqueues jobs that bypass the outbox.
--
-- KEYS     see queue.lua, which is prepended with pieces.lua
-- ARGV     as in publish.lua. ARGV[6] may also be 'enqueue': add jobs outside any batch, ignoring the marker and
--          skipping known IDs.
--
-- Returns the resulting marker, '' for none. 'enqueue' returns 1 (added) or 0 per job.
--
-- An outstanding job is not added again, but one that has left the queue is: the relay republishes only jobs that
-- PostgreSQL does not record as done, and the ledger deduplicates them.
--
-- All checks precede the first write, which is rejected when memory is full, so a call is atomic.

local n = sizes()
local marker, outstanding = read_marker(n)
local mode = ARGV[6]
local rejected = mode ~= 'enqueue' and rejection(marker)
if rejected then return rejected end

local function parse_due(text)  -- RFC 3339 to milliseconds, rounded up; 0 if malformed, which the consumer reports
  local year, month, day, hour, minute, second, rest =
    string.match(text, '^(%d%d%d%d)-(%d%d)-(%d%d)[Tt ](%d%d):(%d%d):(%d%d)(.*)$')
  if not year then return 0 end
  local fraction, zone = string.match(rest, '^%.?(%d*)(.*)$')
  local sign, hours, minutes = string.match(zone, '^([+-])(%d%d):?(%d?%d?)$')
  if not sign and zone ~= 'Z' and zone ~= 'z' then return 0 end
  hours, minutes = tonumber(hours) or 0, tonumber(minutes) or 0
  local offset = (hours * 60 + minutes) * (sign == '-' and -1 or 1)
  year, month, day = tonumber(year), tonumber(month), tonumber(day)
  local month_days = month == 2 and 29 or (month == 4 or month == 6 or month == 9 or month == 11) and 30 or 31
  if month < 1 or month > 12 or day < 1 or day > month_days or hour + 0 > 23 or minute + 0 > 59 or second + 0 > 60
      or hours > 23 or minutes > 59 then
    return 0
  end
  if month <= 2 then year, month = year - 1, month + 12 end
  local days = 365 * year + math.floor(year / 4) - math.floor(year / 100) + math.floor(year / 400)
    + math.floor((153 * (month - 3) + 2) / 5) + day - 719469
  local part = fraction == '' and 0 or math.ceil(tonumber('0.' .. fraction) * 1000)
  return (((days * 24 + hour) * 60 + minute - offset) * 60 + second) * 1000 + part
end

local time, restart = clock(), mode == 'restart'
local damaged = restart and (not outstanding or outstanding ~= n.all or n.batches ~= n.all)
local verify_lists = damaged or (not restart and call('HEXISTS', metadata, 'damaged') == 1)
  or (mode == 'enqueue' and outstanding ~= n.all)
local listed
local function in_list(id)
  if not listed then
    listed = {}
    for _, list in ipairs({high, normal, low}) do
      for _, each in ipairs(call('LRANGE', list, 0, -1)) do listed[each] = true end
    end
  end
  return listed[id]
end

local function is_present(id, status)  -- verify that the job is outstanding; for 'enqueue', finished jobs count too
  if status == 'ready' then return not verify_lists or in_list(id) end
  if status == 'delayed' then return call('ZSCORE', delayed, id) end
  if status == 'running' then return call('HEXISTS', processing, id) == 1 or call('ZSCORE', claims, id) end
  return mode == 'enqueue'
end

local runs, seen, known, added = cmsgpack.unpack(ARGV[4]), {}, {}, {}
local existing, stale = {}, {}  -- IDs still in the queue, and IDs that have left it
for _, run in ipairs(runs) do
  for field, name in ipairs(run[1]) do
    if name == 'id' then
      for _, id in ipairs(run[field + 1]) do
        local status = seen[id] and 'seen' or call('HGET', job .. id, ':status')
        local present = status and (seen[id] or is_present(id, status))
        if status and not present then stale[id] = true end
        seen[id] = true
        known[#known + 1] = present and true or false
        added[#added + 1] = present and 0 or 1
        if present then existing[#existing + 1] = id end
      end
    end
  end
end

local number = mode ~= 'enqueue' and mode ~= 'append' and string.match(ARGV[2], '^%d+:(%d+):') or '+inf'
if #known > 0 and mode ~= 'enqueue' and mode ~= 'append' then  -- a replay's settings may differ from the relay's
  call('HSET', metadata, 'lanes', ARGV[3], 'keep', ARGV[5])
end
if mode ~= 'enqueue' and #known == 0 then call('HSET', metadata, 'batch', ARGV[2]) end
if damaged then  -- rebuild the counters and :batches from the remaining jobs
  for _, id in ipairs(call('ZRANGE', claims, 0, -1)) do
    local found = job_fields(id, ':status', ':by')
    if found[1] == 'running' then call('HSETNX', processing, id, found[2] or '') end
  end
  call('DEL', batches)
  call('HDEL', metadata, 'stored')
  local ids, indexed = {}, {}
  local function index_new(candidates)  -- returns the IDs not seen before; a duplicate would be reported as missing
    local rest = {}
    for _, id in ipairs(candidates) do
      if not indexed[id] then
        indexed[id], rest[#rest + 1] = true, id
        ids[#ids + 1], ids[#ids + 2] = '+inf', id
      end
    end
    return rest
  end
  for _, id in ipairs(call('HKEYS', processing)) do
    if (job_fields(id, ':status')[1] or 'running') == 'running' then
      index_new({id})
    else
      call('HDEL', processing, id)
      call('ZREM', claims, id)
    end
  end
  n.ready = 0
  for _, list in ipairs({high, normal, low}) do
    local all = call('LRANGE', list, 0, -1)
    local rest = index_new(all)
    if #rest < #all then
      call('DEL', list)
      in_chunks('RPUSH', list, rest)
    end
    n.ready = n.ready + #rest
  end
  for _, id in ipairs(call('ZRANGE', delayed, 0, -1)) do
    if indexed[id] and job_fields(id, ':status')[1] ~= 'delayed' then
      call('ZREM', delayed, id)
      n.delayed = n.delayed - 1
    else
      index_new({id})
    end
  end
  in_chunks('ZADD', batches, ids)
  call('HSET', metadata, 'added', format_int(n.ready + n.delayed + call('HLEN', processing)),
    'ended', '0', 'damaged', '1')
elseif restart then
  call('HDEL', metadata, 'damaged')
end

local lists, new, batch_scores, earliest = {[high] = {}, [normal] = {}, [low] = {}}, 0, {}, nil
local now = format_int(time)
local position = 0
for _, run in ipairs(runs) do
  local names, arguments, columns, id_at, priority_at, due_at, lifo_at = run[1], {}, {}, nil, nil, nil, nil
  for field = 1, #names do
    local name = names[field]
    arguments[2 * field - 1], columns[field] = name, run[field + 1]
    if name == 'id' then id_at = field elseif name == 'priority' then priority_at = field
    elseif name == 'runat' then due_at = field elseif name == 'lifo' then lifo_at = field end
  end
  local wire_length = 2 * #names
  arguments[wire_length + 1], arguments[wire_length + 3], arguments[wire_length + 4] = ':status', ':added', now
  arguments[wire_length + 5], arguments[wire_length + 6] = ':since', now
  for entry = 1, id_at and #columns[1] or 0 do
    position = position + 1
    if not known[position] then
      for field = 1, #names do arguments[2 * field] = columns[field][entry] end
      local id, due_ms = columns[id_at][entry], due_at and parse_due(columns[due_at][entry]) or 0
      local list = list_of(priority_at and columns[priority_at][entry])
      if stale[id] then
        call('DEL', job .. id)
        call('ZREM', completed, id)
        call('ZREM', failed, id)
      end
      local is_delayed = due_ms > time
      arguments[wire_length + 2] = is_delayed and 'delayed' or 'ready'
      arguments[wire_length + 7] = due_at and ':due' or nil
      arguments[wire_length + 8] = due_at and format_int(due_ms) or nil
      in_chunks('HSET', job .. id, arguments)
      if is_delayed then
        call('ZADD', delayed, format_int(due_ms), id)
        earliest = math.min(earliest or due_ms, due_ms)
      elseif lifo_at and columns[lifo_at][entry] == '1' then
        call('LPUSH', list, id)
      else
        lists[list][#lists[list] + 1] = id
      end
      new = new + 1
      batch_scores[#batch_scores + 1], batch_scores[#batch_scores + 2] = number, id
    end
  end
end
for list, ids in pairs(lists) do in_chunks('RPUSH', list, ids) end
if number ~= '+inf' then
  for _, id in ipairs(existing) do batch_scores[#batch_scores + 1], batch_scores[#batch_scores + 2] = number, id end
end
in_chunks('ZADD', batches, batch_scores)
if new > 0 then
  call('HINCRBY', metadata, 'added', new)
  local first = earliest and call('ZRANGE', delayed, 0, 0, 'WITHSCORES')[2]
  if n.ready == 0 and (call('LLEN', high) + call('LLEN', normal) + call('LLEN', low) > 0
      or (first and tonumber(first) >= earliest)) then
    wake(n)
  end
end
if mode == 'enqueue' then return added end
if ARGV[7] ~= '' and not (marker ~= '' and call('HGET', metadata, 'outbox')) then
  call('HSET', metadata, 'outbox', ARGV[7])
end
if call('HEXISTS', metadata, 'added') == 0 then call('HSET', metadata, 'added', '0') end
call('HSET', metadata, 'batch', new_marker)
return finish(true)
