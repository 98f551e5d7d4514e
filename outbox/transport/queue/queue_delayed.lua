-- Support the relay in keeping copies of long-delayed jobs in PostgreSQL. Changes no job. Works when memory is full.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'scan', 'check', 'swap' or 'forget'
--
-- 'scan'    ARGV[2] batch number, ARGV[3] minimum remaining delay in milliseconds, ARGV[4] limit,
--           which is exceeded to complete a batch. Walks the outstanding jobs of later batches up to the first that is
--           not delayed that long. Returns {marker, missing, `stored` field, current time, first batch not covered
--           ('' for none), 1 if the limit was reached, flat list of ID, batch and due time, IDs in :cancelled}.
-- 'check'   ARGV[2…] IDs. Returns 'outstanding', 'finished' or 'lost' for each.
-- 'swap'    Set `stored` to ARGV[3] if it is ARGV[2] ('' for absent). Returns 1 if it was set.
-- 'forget'  ARGV[2…] IDs to remove from :cancelled.

local n, mode = sizes(), ARGV[1]
local stored = call('HGET', metadata, 'stored') or ''

if mode == 'swap' then
  if stored ~= ARGV[2] then return 0 end
  call('HSET', metadata, 'stored', ARGV[3])
  return 1
elseif mode == 'forget' then
  return call('ZREM', cancelled, unpack(ARGV, 2))
elseif mode == 'check' then
  local states = {}
  for at = 2, #ARGV do
    local status = job_fields(ARGV[at], ':status')[1]
    if status == 'completed' or status == 'cancelled' then
      states[at - 1] = 'finished'
    elseif is_outstanding(status) and (status ~= 'delayed' or call('ZSCORE', delayed, ARGV[at])) then
      states[at - 1] = 'outstanding'
    else
      states[at - 1] = 'lost'
    end
  end
  return states
end

local time, limit = clock(), tonumber(ARGV[4])
local earliest = time + tonumber(ARGV[3])

local function next_batch(after)
  return call('ZRANGEBYSCORE', batches, '(' .. after, '(inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]
end

local function select_batch(batch, into)  -- append the batch's jobs; false if one of them is due too soon
  local found = {}
  for _, id in ipairs(call('ZRANGEBYSCORE', batches, batch, batch)) do
    local due = call('ZSCORE', delayed, id)
    if not due or tonumber(due) < earliest then return false end
    found[#found + 1], found[#found + 2], found[#found + 3] = id, batch, due
  end
  for _, value in ipairs(found) do into[#into + 1] = value end
  return true
end

local jobs, batch = {}, next_batch(ARGV[2])
while batch and n.delayed > 0 and #jobs < 3 * limit and select_batch(batch, jobs) do batch = next_batch(batch) end
local marker, outstanding = read_marker(n)
return {
  marker, count_missing(n, outstanding), stored, format_int(time), batch or '', #jobs >= 3 * limit and 1 or 0, jobs,
  call('ZRANGE', cancelled, 0, limit - 1),
}
