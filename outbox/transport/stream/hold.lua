-- Set the idle time and optionally the delivery count of entries pending at the expected owner. Entries since claimed
-- by another worker or acknowledged are unchanged. With separate commands, XCLAIM could take an entry back from a
-- worker that claimed it after the ownership check.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     its metadata (unused)
-- ARGV[1]  group
-- ARGV[2]  consumer
-- ARGV[3]  expected owner: the same consumer, or the dead one that it replaces
-- ARGV[4]  idle time to set, in milliseconds
-- ARGV[5…] pairs of ID and delivery count ('' leaves the count unchanged)
--
-- Returns the IDs that the consumer owns. A deleted entry is returned once more: XCLAIM drops it from the pending list.

local owned, ids = {}, {}
for i = 5, #ARGV, 2 do
  local id, count = ARGV[i], ARGV[i + 1]
  if #redis.call('XPENDING', KEYS[1], ARGV[1], id, id, 1, ARGV[3]) > 0 then
    owned[#owned + 1] = id
    ids[count] = ids[count] or {}
    table.insert(ids[count], id)
  end
end
for count, same_count in pairs(ids) do
  local options = {'IDLE', ARGV[4], 'JUSTID'}  -- JUSTID leaves the count alone, and RETRYCOUNT sets it
  if count ~= '' then options = {'IDLE', ARGV[4], 'RETRYCOUNT', count, 'JUSTID'} end
  for first = 1, #same_count, 1000 do  -- stay below Lua's unpack limit, with room for the options
    local command = {unpack(same_count, first, math.min(first + 999, #same_count))}
    for _, option in ipairs(options) do command[#command + 1] = option end
    redis.call('XCLAIM', KEYS[1], ARGV[1], ARGV[2], 0, unpack(command))
  end
end
return owned
