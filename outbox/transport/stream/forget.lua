-- Remove consumers without pending entries from a group. Removing any other consumer would lose its pending entries.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     its metadata (unused)
-- ARGV[1]  group
-- ARGV[2]  minimum idle time in milliseconds
-- ARGV[3…] consumers to remove regardless of idle time
--
-- Returns the names removed.

local removed, forced = {}, {}
for i = 3, #ARGV do forced[ARGV[i]] = true end
for _, info in ipairs(redis.call('XINFO', 'CONSUMERS', KEYS[1], ARGV[1])) do
  local consumer = {}
  for i = 1, #info, 2 do consumer[info[i]] = info[i + 1] end
  if consumer['pending'] == 0 and (forced[consumer['name']] or consumer['idle'] >= tonumber(ARGV[2])) then
    redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], consumer['name'])
    removed[#removed + 1] = consumer['name']
  end
end
return removed
