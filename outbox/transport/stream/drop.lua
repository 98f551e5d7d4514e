-- Destroy a consumer group, and leave a note that makes its consumer request what it has missed if it returns.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     the group's checkpoints (see checkpoints.lua)
-- ARGV[1]  group
--
-- Returns 1 if the group existed. Both steps are atomic, so a worker that sees the note knows that the group was gone.

local destroyed = redis.call('EXISTS', KEYS[1]) == 1 and redis.call('XGROUP', 'DESTROY', KEYS[1], ARGV[1]) or 0
if destroyed == 1 or redis.call('EXISTS', KEYS[2]) == 1 then
  local now = redis.call('TIME')
  local milliseconds = string.format('%d', now[1] * 1000 + math.floor(now[2] / 1000))
  redis.pcall('HSET', KEYS[2], 'dropped', milliseconds, 'changed', milliseconds)
end
return destroyed
