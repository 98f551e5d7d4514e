-- Report the backlog of some groups from the stream alone, for a reader that cannot count the outbox's batches.
-- Read-only. It reads at most one entry per group.
--
-- KEYS  see marker.lua, which is prepended
-- ARGV  groups
--
-- Returns {length, entries ever added, marker, groups}:
--   groups  each {name, 1 if it exists, pending, age of the oldest pending entry, undelivered, age of the backlog,
--           lowest consumer idle time}. Times are milliseconds, and -1 stands for none or unknown.
-- A missing group is reported at ID 0, where a worker creates it.

local marker, stream = read_marker()
if not stream then return {0, 0, '', {}} end

local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function age(id) return math.max(0, now - tonumber(string.match(id, '^%d+'))) end

local function age_since_sealed(id)  -- see times.py. A replayed entry was not overdue, however old its event is.
  local range = call('XRANGE', LATE, id, '+', 'COUNT', 1)[1]
  local late = range and to_table(range[2])
  if late and late['mode'] ~= 'append' and not earlier(id, late['first']) then
    return age(late['first']) + late['delay']
  end
  return age(id)
end

-- Return the number of undelivered entries and the ID of the first. The server's `lag` is null after a deletion, and
-- can be too high after a trim, so it is used only for a group that is between the first and the last entry.
local function undelivered_of(group)
  local delivered = group['last-delivered-id']
  if stream['length'] == 0 or not earlier(delivered, stream['last-generated-id']) then return 0 end
  local entry = call('XRANGE', KEYS[1], '(' .. delivered, '+', 'COUNT', 1)[1]
  if not entry then return 0 end
  if entry[1] == stream['first-entry'][1] then return stream['length'], entry[1] end
  if not group['lag'] or group['lag'] < 1 then return -1, entry[1] end
  return math.min(group['lag'], stream['length'] - 1), entry[1]
end

local function idle_of(name)
  local idle = -1
  for _, consumer in ipairs(call('XINFO', 'CONSUMERS', KEYS[1], name)) do
    local since = to_table(consumer)['idle']
    if idle < 0 or since < idle then idle = since end
  end
  return idle
end

local existing = {}
for _, info in ipairs(call('XINFO', 'GROUPS', KEYS[1])) do
  local group = to_table(info)
  existing[group['name']] = group
end
local groups = {}
for i, name in ipairs(ARGV) do
  local group = existing[name] or {['last-delivered-id'] = '0-0', pending = 0}
  local undelivered, oldest = undelivered_of(group)
  local pending_age = -1
  if group['pending'] > 0 then
    oldest = call('XPENDING', KEYS[1], name)[2]
    pending_age = age(oldest)
  end
  local backlog_age = oldest and age_since_sealed(oldest) or -1
  local idle = existing[name] and idle_of(name) or -1
  groups[i] = {name, existing[name] and 1 or 0, group['pending'], pending_age, undelivered, backlog_age, idle}
end
return {stream['length'], stream['entries-added'], marker, groups}
