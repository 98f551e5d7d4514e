-- Give a new consumer group the position and the checkpoints of another.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     the old group's checkpoints (see checkpoints.lua)
-- KEYS[3]  hash     the new group's checkpoints, which are replaced
-- ARGV[1]  old group
-- ARGV[2]  new group. If it exists, it keeps its earlier position.
--
-- The new group begins before the old one's first pending entry, so it needs no pending entries of its own. Its ledger
-- deduplicates the later entries that were acknowledged. If Redis has lost the old group, the new one begins at 0.
--
-- Returns 1, or 0 if the old group was dropped from the stream, in which case none is created.

local call = redis.call

local replaced = call('HGETALL', KEYS[3])  -- the consumers' ACL allows no DEL
for i = 1, #replaced, 2 do call('HDEL', KEYS[3], replaced[i]) end
local checkpoints = call('HGETALL', KEYS[2])
for i = 1, #checkpoints, 2 do call('HSET', KEYS[3], checkpoints[i], checkpoints[i + 1]) end

local groups = {}
if call('EXISTS', KEYS[1]) == 1 then
  for _, info in ipairs(call('XINFO', 'GROUPS', KEYS[1])) do
    local group = {}
    for i = 1, #info, 2 do group[info[i]] = info[i + 1] end
    groups[group['name']] = group
  end
end
if groups[ARGV[2]] then return 1 end

local old, position = groups[ARGV[1]], '0'
if not old then
  if call('HMGET', KEYS[2], 'dropped')[1] then return 0 end
elseif old['pending'] == 0 then
  position = old['last-delivered-id']
else
  local oldest = call('XPENDING', KEYS[1], ARGV[1])[2]
  local before = call('XREVRANGE', KEYS[1], '(' .. oldest, '-', 'COUNT', 1)[1]
  if before then position = before[1] end
end
call('XGROUP', 'CREATE', KEYS[1], ARGV[2], position, 'MKSTREAM')
return 1
