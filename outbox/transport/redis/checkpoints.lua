-- Read or write a consumer group's checkpoints for one stream. See checkpoints.py.
--
-- KEYS[1]  hash   {stream}:checkpoints:GROUP
--            (writer UUID)  seq:joined:seen, with times in Unix milliseconds by this server's clock
--            verified       run_id of the server on which a worker last compared the hash with its database
-- ARGV[1]  'read', 'save', 'touch' or 'leave'
--
-- 'read'   Returns {time, run_id, flat field list}.
-- 'save'   ARGV[2] writer, ARGV[3] seq, ARGV[4] new value of `verified` or ''. Then pairs of a writer and its value:
--          each is deleted if it still has that value.
-- 'touch'  ARGV[2] writer. Updates `seen` if the writer exists.
-- 'leave'  Like 'touch', but sets `seen` to 0.

local call = redis.call
local clock = call('TIME')
local now = string.format('%d', clock[1] * 1000 + math.floor(clock[2] / 1000))

if ARGV[1] == 'read' then
  local info = redis.pcall('INFO', 'server')  -- some providers deny it
  return {now, type(info) == 'string' and string.match(info, 'run_id:(%x+)') or 'unknown', call('HGETALL', KEYS[1])}
end

local seq, joined = string.match(call('HMGET', KEYS[1], ARGV[2])[1] or '', '^(%d+):(%d+):%d+$')
if ARGV[1] ~= 'save' then
  return seq and call('HSET', KEYS[1], ARGV[2], seq .. ':' .. joined .. ':' .. (ARGV[1] == 'leave' and '0' or now))
end

call('HSET', KEYS[1], ARGV[2], ARGV[3] .. ':' .. (joined or now) .. ':' .. now)
for i = 5, #ARGV, 2 do
  if call('HMGET', KEYS[1], ARGV[i])[1] == ARGV[i + 1] then call('HDEL', KEYS[1], ARGV[i]) end
end
if ARGV[4] ~= '' then call('HSET', KEYS[1], 'verified', ARGV[4]) end
return 1
