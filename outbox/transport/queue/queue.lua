-- Prepended to the other queue scripts. Defines the keys, shared functions and integrity checks.
--
-- KEYS[1]  prefix of all other keys. This key never exists, so during a slot migration the server rejects scripts
--          (TRYAGAIN) until all keys are on one node, and no script sees a partial queue.
-- KEYS[2]  hash  :relay  marker and counters:
--            batch    epoch:seq:token of the last published batch
--            added    jobs added since the counters were last reset by a marker restart
--            ended    jobs removed since then; added minus ended is the outstanding count
--            damaged  jobs were missing at the last restart, so a job marked ready may be in no list
--            lanes, keep, stays, oldest, replayed, partial, outbox, waited: see marker.lua
--            group    the owning consumer
--            asked    time of the last worker poll, in milliseconds
--            turn     number of claimed jobs, which drives the priority rotation
--            stored   epoch:batch. The outstanding jobs of batches up to this one have copies in PostgreSQL, and the
--                     queue has every job that has a copy. Any other value makes the relay compare the two.
-- Other keys under the prefix:
--          list  :ready:high, :ready:normal, :ready:low   IDs of ready jobs, next first
--          hash  :processing  ID -> owning process
--          zset  :claims      ID -> claim expiry, in milliseconds by the server's clock
--          zset  :delayed     ID -> due time, in milliseconds
--          zset  :batches     ID of every outstanding job -> batch number, or +inf for none
--          zset  :cancelled   IDs of cancelled delayed jobs, until the relay has deleted their copies
--          zset  :completed, :failed   recently removed IDs -> time, or 0; :failed has every outcome except completed
--          zset  :results     IDs of recent large results -> running total of their bytes. It may list deleted jobs,
--                             and a stored result may be missing from it.
--          hash  :job:<id>    the wire fields (without data once the job has left the queue), plus:
--            :status  delayed, ready, running, waiting, completed, failed or cancelled
--            :since, :added, :due  status change, enqueue and due times, in milliseconds
--            :count   number of starts
--            :token   token of the latest claim; a worker with a stale token changes nothing
--            :by      process of that claim
--            :result, :error  the outcome
--            :attempts  attempts of a job that completed after a retry
-- Channels: :wake (notifies idle workers), :events (job outcomes, as status and ID)
--
-- Every outstanding job is in :batches and in exactly one of the ready lists, :delayed and :processing. No key has a
-- TTL.

local call, base, metadata = redis.call, KEYS[1], KEYS[2]
local high, normal, low = base .. ':ready:high', base .. ':ready:normal', base .. ':ready:low'
local processing, claims, delayed = base .. ':processing', base .. ':claims', base .. ':delayed'
local batches, completed, failed = base .. ':batches', base .. ':completed', base .. ':failed'
local cancelled, job = base .. ':cancelled', base .. ':job:'

local function clock()  -- milliseconds, with a fraction
  local now = call('TIME')
  return now[1] * 1000 + now[2] / 1000
end

local function format_int(number) return string.format('%.0f', math.floor(number)) end

local function format_ms(number) return string.format('%.3f', number) end

local function in_chunks(command, key, arguments)  -- chunks fit Lua's unpack limit; an even size preserves pairs
  for first = 1, #arguments, 1000 do
    call(command, key, unpack(arguments, first, math.min(first + 999, #arguments)))
  end
end

local function sizes()  -- size of each key; fails before any write if a key has the wrong type
  local n = {high = call('LLEN', high), normal = call('LLEN', normal), low = call('LLEN', low),
    processing = call('HLEN', processing), claims = call('ZCARD', claims), delayed = call('ZCARD', delayed),
    batches = call('ZCARD', batches), completed = call('ZCARD', completed), failed = call('ZCARD', failed),
    metadata = call('HLEN', metadata)}
  n.ready = n.high + n.normal + n.low
  n.all = n.ready + n.delayed + n.processing
  return n
end

local function read_marker(n)  -- the marker ('' for none) and the outstanding job count (nil if unknown)
  local found = call('HMGET', metadata, 'batch', 'added', 'ended')
  local batch = string.match(found[1] or '', '^%d+:%d+:[%w-]+$') or ''
  local outstanding = (tonumber(string.match(found[2] or '', '^%d+$')) or -1)
    - (tonumber(string.match(found[3] or '0', '^%d+$')) or 0)
  if outstanding < 0 then return '', nil end
  if outstanding > 0 and n.all + n.batches == 0 then return '', outstanding end  -- the marker outlived the jobs
  return batch, outstanding
end

local function count_missing(n, outstanding)
  return outstanding and math.max(math.abs(outstanding - n.all), math.abs(outstanding - n.batches)) or 0
end

local function job_fields(id, ...)  -- the given job fields; empty if the key has the wrong type
  local found = redis.pcall('HMGET', job .. id, ...)
  return found.err and {} or found
end

local function is_outstanding(status) return status == 'delayed' or status == 'ready' or status == 'running' end

local function trim(key, max_count)  -- limit a history to its newest IDs and delete the older jobs
  local excess = call('ZCARD', key) - max_count
  if excess <= 0 then return end
  local oldest = call('ZPOPMIN', key, excess)
  for first = 1, #oldest, 200 do
    local keys = {}
    for each = first, math.min(first + 199, #oldest), 2 do  -- a lost job may have been republished
      local job_key = job .. oldest[each]
      if not is_outstanding(redis.pcall('HGET', job_key, ':status')) then keys[#keys + 1] = job_key end
    end
    if #keys > 0 then call('DEL', unpack(keys)) end
  end
end

local function list_of(priority) return priority == 'high' and high or priority == 'low' and low or normal end

local function wake(n)  -- workers wait only if no job was ready; channel permissions may be missing
  if n.ready == 0 then redis.pcall('PUBLISH', base .. ':wake', '') end
end

local function check_owner(group)  -- an error reply unless this consumer owns the queue
  if call('HGET', metadata, 'group') == group then return nil end
  return redis.error_reply('NOGROUP this queue is not owned by consumer ' .. group)
end

