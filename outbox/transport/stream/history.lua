-- Report whether a stream is known to begin with the first event that its outbox retains. Read-only.
--
-- KEYS     see marker.lua, which is prepended
--
-- Returns 'empty'     it has never had an entry, or Redis has lost it
--         'complete'  no entry was removed, and the first was published when it was sealed. A relay does that only if
--                     the outbox has no earlier batch of the stream; whatever it publishes after a loss is in LATE
--         'unknown'   only the outbox can tell

local stream = read_stream()
if not stream or stream['entries-added'] == 0 then return 'empty' end
if stream['entries-added'] ~= stream['length'] then return 'unknown' end
local late = call('XRANGE', LATE, '-', '+', 'COUNT', 1)[1]
if late and to_table(late[2])['first'] == stream['recorded-first-entry-id'] then return 'unknown' end
return 'complete'
