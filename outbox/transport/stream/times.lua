-- Report when entries were first due for publication. See times.py.
--
-- KEYS[1]  stream   the event stream
-- ARGV     entry IDs
--
-- Returns a Unix time in milliseconds for each entry, or an empty list if one of them no longer exists.

local function milliseconds(id) return tonumber(string.match(id, '^%d+')) end

local times = {}
for i, id in ipairs(ARGV) do
  local range = call('XRANGE', LATE, id, '+', 'COUNT', 1)[1]
  local late = range and to_table(range[2])
  if late and not earlier(id, late['first']) then
    times[i] = milliseconds(late['first']) - late['delay']
  elseif #call('XRANGE', KEYS[1], id, id) == 1 then
    times[i] = milliseconds(id)
  else
    return {}
  end
end
return times
