-- Read or write a consumer group's checkpoints for one stream. See checkpoints.py.
--
-- KEYS[1]  hash   {stream}:checkpoints:GROUP
--            (writer UUID)  seq:joined:seen, with times in Unix milliseconds by this server's clock
--            verified       run_id of the server on which a worker last compared the hash with its database
--            changed        when a worker last joined, acknowledged, ran a slow handler, left or was refused
--            dropped        when the group was dropped (see drop.lua), until a gap covers what it has missed
--            start          a copy of the start time of a consumer with start="latest"
-- ARGV[1]  'read', 'save', 'touch', 'leave' or 'rest'
--
-- 'read'   Returns {time, run_id, flat field list}.
-- 'save'   ARGV[2] writer, ARGV[3] seq, ARGV[4] new value of `verified` or ''. Then pairs of a field and its value:
--          each is deleted if it still has that value.
-- 'touch'  ARGV[2] writer. Updates `seen` if the writer exists.
-- 'leave'  Like 'touch', but sets `seen` to 0.
-- 'rest'   Updates `seen` and returns 1 if the writer exists and `changed` is older than ARGV[3] milliseconds.
--          Otherwise returns 0: the worker must commit to stay active.

local call = redis.call
local clock = call('TIME')
local now = string.format('%d', clock[1] * 1000 + math.floor(clock[2] / 1000))

if ARGV[1] == 'read' then
  local info = redis.pcall('INFO', 'server')  -- some providers deny it
  return {now, type(info) == 'string' and string.match(info, 'run_id:(%x+)') or 'unknown', call('HGETALL', KEYS[1])}
end

local stored = call('HMGET', KEYS[1], ARGV[2], 'changed')
local seq, joined = string.match(stored[1] or '', '^(%d+):(%d+):%d+$')
if ARGV[1] == 'rest' then
  if not seq or math.abs(now - (tonumber(stored[2]) or 0)) <= tonumber(ARGV[3]) then return 0 end
  call('HSET', KEYS[1], ARGV[2], seq .. ':' .. joined .. ':' .. now)
  return 1
end
if ARGV[1] ~= 'save' then
  if seq then call('HSET', KEYS[1], ARGV[2], seq .. ':' .. joined .. ':' .. (ARGV[1] == 'leave' and '0' or now)) end
  return (seq or stored[2]) and call('HSET', KEYS[1], 'changed', now)
end

local changed = joined and ARGV[4] ~= '' and stored[2] or now
call('HSET', KEYS[1], ARGV[2], ARGV[3] .. ':' .. (joined or now) .. ':' .. now, 'changed', changed)
for i = 5, #ARGV, 2 do
  if call('HMGET', KEYS[1], ARGV[i])[1] == ARGV[i + 1] then call('HDEL', KEYS[1], ARGV[i]) end
end
if ARGV[4] ~= '' then call('HSET', KEYS[1], 'verified', ARGV[4]) end
return 1
