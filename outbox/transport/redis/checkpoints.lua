-- Read or write a consumer group's checkpoints in one or more streams. See checkpoints.py.
--
-- KEYS     hashes {stream}:checkpoints:GROUP
--            (writer UUID)  seq:joined:seen, with times in Unix milliseconds by this server's clock
--            verified       run_id of the server on which a worker last compared the hash with its database
--            changed        when a worker last joined, acknowledged, ran a slow handler, left or was refused
--            dropped        when the group was dropped (see drop.lua), until a gap covers what it has missed
--            start          a copy of the start time of a consumer with start="latest"
-- ARGV[1]  'read', 'save', 'touch', 'leave' or 'rest'
--
-- 'read'   Returns {time, run_id, a flat field list for each key}.
-- 'save'   ARGV[2] writer, ARGV[3] seq, ARGV[4] new value of `verified` or ''. Then pairs of a field and its value:
--          each is deleted if it still has that value.
-- 'touch'  ARGV[2] writer. Updates `seen` if the writer exists.
-- 'leave'  Like 'touch', but sets `seen` to 0.
-- 'rest'   Updates `seen` wherever the writer exists and `changed` is older than ARGV[3] milliseconds. Returns 1 if
--          that was so in every key. Otherwise returns 0: the worker must commit to stay active.

local call = redis.call
local clock = call('TIME')
local now = string.format('%d', clock[1] * 1000 + math.floor(clock[2] / 1000))

if ARGV[1] == 'read' then
  local info = redis.pcall('INFO', 'server')  -- some providers deny it
  local reply = {now, type(info) == 'string' and string.match(info, 'run_id:(%x+)') or 'unknown'}
  for _, key in ipairs(KEYS) do reply[#reply + 1] = call('HGETALL', key) end
  return reply
end

local function read_writer(key)  -- returns `changed`, and the writer's seq and joined
  local stored = call('HMGET', key, ARGV[2], 'changed')
  return stored[2], string.match(stored[1] or '', '^(%d+):(%d+):%d+$')
end

if ARGV[1] == 'rest' then
  local all_quiet = 1
  for _, key in ipairs(KEYS) do
    local changed, seq, joined = read_writer(key)
    if seq and math.abs(now - (tonumber(changed) or 0)) > tonumber(ARGV[3]) then
      call('HSET', key, ARGV[2], seq .. ':' .. joined .. ':' .. now)
    else
      all_quiet = 0
    end
  end
  return all_quiet
end

local function touch(key, seen)
  local last_changed, seq, joined = read_writer(key)
  if seq then
    call('HSET', key, ARGV[2], seq .. ':' .. joined .. ':' .. seen, 'changed', now)
  elseif last_changed then
    call('HSET', key, 'changed', now)
  end
end

local function save(key)
  local last_changed, _, joined = read_writer(key)
  local checkpoint = ARGV[3] .. ':' .. (joined or now) .. ':' .. now
  if ARGV[4] == '' then
    call('HSET', key, ARGV[2], checkpoint, 'changed', now)
  else
    local changed = joined and last_changed or now
    call('HSET', key, ARGV[2], checkpoint, 'changed', changed, 'verified', ARGV[4])
  end
  for i = 5, #ARGV, 2 do
    if call('HMGET', key, ARGV[i])[1] == ARGV[i + 1] then call('HDEL', key, ARGV[i]) end
  end
end

for _, key in ipairs(KEYS) do
  if ARGV[1] == 'save' then
    save(key)
  elseif ARGV[1] == 'leave' then
    touch(key, '0')
  else
    touch(key, now)
  end
end
return 1
