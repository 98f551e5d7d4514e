-- Remove all entries of a stream that has no group, unless its marker has changed.
--
-- KEYS     see marker.lua, which is prepended
-- ARGV[1]  expected marker
--
-- Returns the number of entries removed.

local marker, _, _, absent = read_marker()
if marker ~= ARGV[1] or #call('XINFO', 'GROUPS', KEYS[1]) > 0 then return 0 end
local trimmed = call('XTRIM', KEYS[1], 'MAXLEN', '0')
if absent then call('HINCRBY', KEYS[2], 'absent', trimmed) end
redis.pcall('XTRIM', LATE, 'MAXLEN', '0')
return trimmed
