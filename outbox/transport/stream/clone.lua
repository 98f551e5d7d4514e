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
-- The server reports the lag of a group that begins within a stream only if it is told how many entries precede it.
--
-- Returns 1, or 0 if the old group was dropped from the stream, in which case none is created.

local call = redis.call
local PAGE = 100  -- entries
local MAX_PAGES = 100  -- bounds the time for which the script blocks the server

local function to_table(pairs_list)
  local values = {}
  for i = 1, #pairs_list, 2 do values[pairs_list[i]] = pairs_list[i + 1] end
  return values
end

-- Return the number of entries ever added up to `position`, or nil if it is unknown or the server can derive it.
local function entries_read(old, position)
  if not old['lag'] or not call('XREVRANGE', KEYS[1], position, '-', 'COUNT', 1)[1] then return nil end
  local read = to_table(call('XINFO', 'STREAM', KEYS[1]))['entries-added'] - old['lag']
  for _ = 1, MAX_PAGES do
    local repeated = call('XRANGE', KEYS[1], '(' .. position, old['last-delivered-id'], 'COUNT', PAGE)
    read = read - #repeated
    if #repeated < PAGE then return read end
    position = repeated[PAGE][1]
  end
end

local replaced = call('HGETALL', KEYS[3])  -- the consumers' ACL allows no DEL
for i = 1, #replaced, 2 do call('HDEL', KEYS[3], replaced[i]) end
local checkpoints = call('HGETALL', KEYS[2])
for i = 1, #checkpoints, 2 do call('HSET', KEYS[3], checkpoints[i], checkpoints[i + 1]) end

local groups = {}
if call('EXISTS', KEYS[1]) == 1 then
  for _, info in ipairs(call('XINFO', 'GROUPS', KEYS[1])) do
    local group = to_table(info)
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
local read = old and position ~= '0' and entries_read(old, position)
call('XGROUP', 'CREATE', KEYS[1], ARGV[2], position, 'MKSTREAM', 'ENTRIESREAD', read or -1)  -- -1 stands for unknown
return 1
