-- Prepended to other scripts. Reads the stream's state and validates its publish marker.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     its marker and metadata:
--            batch     epoch:seq:token of the last published batch
--            last      the stream's last-generated-id after that batch
--            added     the stream's entries-added after that batch
--            lanes     the topic's lane count
--            keep      outbox retention in seconds, which consumers compare with their ledger retention
--            stays     retention in seconds of entries that every group has acknowledged
--            oldest    Unix time; no event recorded earlier can be redelivered (see leave in protocol.py)
--            since     ID of the first entry after the marker's last restart, or `last` if a new marker came without
--                      entries; batch numbers ascend from there
--            absent    entries-added minus length at that restart, plus entries trimmed by inspect.lua since
--            replayed  time:count of appends since that restart (time of the first, in Unix microseconds);
--                      lets a replay detect that its entries were lost
--            partial   see pieces.lua
--            outbox    the owning outbox; others must not publish (see Part.outbox in types.py). Without `batch`,
--                      it is a claim from before the first event
--            waited    dummy field written before a durability wait (see confirm in relayed.py)
-- KEYS[3]  stream   an entry for each range of entries that was published late (see times.py), with the last one's ID:
--            first     ID of the range's first entry
--            delay     milliseconds between the sealing of their batch and their publication
--            mode      see publish.lua; 'append' for a replay
--
-- Data loss leaves the marker missing, older (restore, failover), or attached to a missing or recreated stream (see
-- `was_recreated`). The last case counts as no marker, as does a malformed one.

local call = redis.call
local LATE = KEYS[3]

local function to_table(list)  -- a flat list of names and values as a table
  local found = {}
  for i = 1, #list, 2 do found[list[i]] = list[i + 1] end
  return found
end

local function earlier(a, b)  -- whether stream id a is before b; both parts are compared by length, then as text
  local function less(x, y) return #x < #y or (#x == #y and x < y) end
  local a1, a2 = string.match(a, '^(%d+)-(%d+)$')
  local b1, b2 = string.match(b, '^(%d+)-(%d+)$')
  return less(a1, b1) or (a1 == b1 and less(a2, b2))
end

-- Return whether the stream was recreated since `last` and `added` were saved. Streams have no identity, so one that an
-- external client has refilled passes for the original if its IDs and counts fit (see docs/operations/running.md).
local function was_recreated(stream, last, added)
  local extra = stream['entries-added'] - added
  local newest, first = stream['last-generated-id'], stream['recorded-first-entry-id']
  if extra <= 0 or earlier(newest, last) then return extra < 0 or newest ~= last end
  -- An external client added entries. Check whether the stream was deleted first.
  if stream['length'] == 0 then return false end
  if earlier(last, first) then return stream['length'] > extra end
  return earlier(stream['max-deleted-entry-id'], last) and #call('XRANGE', KEYS[1], last, last) == 0
end

-- Return XINFO STREAM, or nil if the stream does not exist. Any other error is raised.
local function read_stream()
  local info = redis.pcall('XINFO', 'STREAM', KEYS[1])
  if not info.err then return to_table(info) end
  if call('EXISTS', KEYS[1]) == 0 then return nil end
  return to_table(call('XINFO', 'STREAM', KEYS[1]))
end

-- Return the marker ('' for none), XINFO STREAM (nil for none), since and absent (nil where not known), and a table of
-- the fields `outbox`, `partial` and `batch` (false where missing).
local function read_marker()
  local stream = read_stream()
  local found = call('HMGET', KEYS[2], 'batch', 'last', 'added', 'since', 'absent', 'outbox', 'partial')
  local metadata = {outbox = found[6], partial = found[7], batch = found[1]}
  local function field_matching(i, pattern) return string.match(found[i] or '', pattern) end
  local batch, last = field_matching(1, '^%d+:%d+:[%w-]+$'), field_matching(2, '^%d+%-%d+$')
  local added = tonumber(field_matching(3, '^%d+$'))
  if not (stream and batch and last and added) or was_recreated(stream, last, added) then
    return '', stream, nil, nil, metadata
  end
  return batch, stream, field_matching(4, '^%d+%-%d+$'), tonumber(field_matching(5, '^%d+$')), metadata
end

