-- Read new entries up to a count and a size. XREADGROUP can limit only the count, and sizes are unknown before a read.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     its metadata (unused)
-- ARGV[1]  group
-- ARGV[2]  consumer
-- ARGV[3]  maximum number of entries
-- ARGV[4]  bytes of field values after which to stop
-- ARGV[5]  entries per XREADGROUP, by which the size may be exceeded
--
-- Returns the entries.

local left, room, step = tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5])
local found, count = {}, 0
while left > 0 and room > 0 do
  local reply = redis.call('XREADGROUP', 'GROUP', ARGV[1], ARGV[2], 'COUNT', math.min(left, step), 'STREAMS', KEYS[1], '>')
  if not reply then break end
  local entries = reply[1][2]
  for i = 1, #entries do
    local fields = entries[i][2]
    for at = 2, #fields, 2 do room = room - #fields[at] end
    found[count + i] = entries[i]
  end
  count, left = count + #entries, left - #entries
end
return found
