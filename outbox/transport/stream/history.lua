-- Report whether a stream is known to begin with the first event that its outbox retains. Read-only.
--
-- KEYS     see marker.lua, which is prepended
--
-- Returns 'empty'     it has never had an entry, or Redis has lost it
--         'complete'  no entry was removed, and the first belongs to batch 1 or was published when it was sealed. A
--                     relay does that only if the outbox has no earlier batch of the stream; whatever it publishes
--                     after a loss is in LATE, or is preceded by a trimmed entry (see publish.lua)
--         'unknown'   only the outbox can tell

local stream = read_stream()
if not stream or stream['entries-added'] == 0 then return 'empty' end
if stream['entries-added'] ~= stream['length'] then return 'unknown' end
local first = stream['recorded-first-entry-id']
local late = call('XRANGE', LATE, first, '+', 'COUNT', 1)[1]  -- earlier ranges belong to a stream that was deleted
if not late or earlier(first, to_table(late[2])['first']) then return 'complete' end
local last_of_range = call('XRANGE', KEYS[1], late[1], late[1])[1]
local label = last_of_range and to_table(last_of_range[2])['batch'] or ''
if string.match(label, '^1:') then return 'complete' end
return 'unknown'
