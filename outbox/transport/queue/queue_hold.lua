-- Renew, recount, transfer or release claims whose owner and token match. Works when memory is full.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'keep' or 'back' (release)
-- ARGV[2]  claim period in milliseconds
-- ARGV[3]  process
-- ARGV[4]  expected owner: the same process, or the dead one that it replaces
-- ARGV[5…] triples of ID, token and count ('' leaves the count unchanged)
--
-- Returns the matching claims as id:token.

local n, time = sizes(), clock()
local release, claim_ms, process, owner = ARGV[1] == 'back', tonumber(ARGV[2]), ARGV[3], ARGV[4]
local now, deadline = format_int(time), format_ms(time + claim_ms)
local owned, running, deadlines, requeued = {}, {}, {}, {}
for at = 5, #ARGV, 3 do
  local id, count = ARGV[at], ARGV[at + 2]
  local found = job_fields(id, ':status', ':token', ':by', 'priority')
  if found[1] == 'running' and found[2] == ARGV[at + 1] and found[3] == owner then
    owned[#owned + 1] = id .. ':' .. ARGV[at + 1]
    if count ~= '' then call('HSET', job .. id, ':count', count) end
    if release then
      call('HSET', job .. id, ':token', '')
      if tonumber(count) > 1 then  -- possible poison job: leave it to be claimed and run in isolation
        deadlines[#deadlines + 1], deadlines[#deadlines + 2] = format_ms(time), id
      else
        call('HSET', job .. id, ':status', 'ready', ':since', now)
        call('HDEL', processing, id)
        call('ZREM', claims, id)
        requeued[#requeued + 1] = {list_of(found[4]), id}
      end
    else
      if process ~= owner then call('HSET', job .. id, ':by', process) end
      running[#running + 1], running[#running + 2] = id, process
      deadlines[#deadlines + 1], deadlines[#deadlines + 2] = deadline, id
    end
  end
end
for at = #requeued, 1, -1 do call('LPUSH', requeued[at][1], requeued[at][2]) end  -- ahead of later jobs
if #requeued > 0 then wake(n) end
in_chunks('HSET', processing, running)
in_chunks('ZADD', claims, deadlines)
return owned
