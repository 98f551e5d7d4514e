-- Publish one batch to one stream with a compare-and-set on the marker. An empty new marker only reads the current one;
-- a batch without entries only updates it.
--
-- KEYS     see marker.lua, which is prepended with pieces.lua
-- ARGV[1]  expected marker ('' for none)
-- ARGV[2]  new marker ('' to read only)
-- ARGV[3]  lane count
-- ARGV[4]  msgpack list of runs (entries with the same fields); a run is a list of field names followed by one list
--          of values per field, all strings
-- ARGV[5]  outbox retention in seconds
-- ARGV[6]  ''         the batch follows the expected one
--          'restart'  it does not, so the stream may contain duplicate batches
--          'append'   the entries belong to no batch; the marker is unchanged and `replayed` is incremented
-- ARGV[7]  publishing outbox or ''; becomes the owner if the stream has no owner or has lost its marker
-- ARGV[8]  milliseconds since the batch was sealed, if it is published late or again; otherwise 0
-- ARGV[9…] see pieces.lua
--
-- Returns the resulting marker, '' for none. The batch is in the stream if it equals ARGV[2].
--
-- All checks precede the first write, and errors such as OOM or READONLY occur at that write, so a call is
-- atomic. A crash can at worst leave entries without a marker, which are then republished.

local current, stream, _, _, metadata = read_marker()
local rejected = rejection(current)
if rejected then return rejected end

if stream and stream['last-generated-id'] == '18446744073709551615-18446744073709551615' then
  return redis.error_reply('ERR an external client used the last possible id of this stream, so no entries can be '
    .. 'added: delete it (DEL), and the relay republishes unacknowledged events')
end
if metadata.outbox and not metadata.batch and ARGV[7] ~= '' and ARGV[7] ~= metadata.outbox then
  return redis.error_reply('OTHEROUTBOX another outbox has claimed this stream')
end
local owned = current ~= '' and metadata.outbox
local last, added, length = nil, 0, 0
if stream then last, added, length = stream['last-generated-id'], stream['entries-added'], stream['length'] end
local entries, first = 0, nil
for _, run in ipairs(cmsgpack.unpack(ARGV[4])) do
  local names, arguments, columns = run[1], {}, {}
  for field = 1, #names do arguments[2 * field - 1], columns[field] = names[field], run[field + 1] end
  for entry = 1, #columns[1] do
    for field = 1, #names do arguments[2 * field] = columns[field][entry] end
    last = call('XADD', KEYS[1], '*', unpack(arguments))
    first = first or last
  end
  entries = entries + #columns[1]
end
-- After a loss that left nothing to republish, add a trimmed entry. A marker is invalid without a stream, and a stream
-- that a worker has recreated must not look complete (see history.lua).
if added + entries == 0 then
  last, added = call('XADD', KEYS[1], 'MAXLEN', '0', '*', 'lost', ''), 1
end
-- Only a replay appends, and its settings may differ from the relay's.
local topic_fields = first and ARGV[6] ~= 'append' and {'lanes', ARGV[3], 'keep', ARGV[5]} or {}
local total = string.format('%d', added + entries)
call('HSET', KEYS[2], 'batch', new_marker, 'last', last, 'added', total, unpack(topic_fields))
if first and ARGV[8] ~= '0' then redis.pcall('XADD', LATE, last, 'first', first, 'delay', ARGV[8], 'mode', ARGV[6]) end
if ARGV[7] ~= '' and not owned then call('HSET', KEYS[2], 'outbox', ARGV[7]) end
if ARGV[6] == 'restart' then
  call('HSET', KEYS[2], 'absent', string.format('%d', added - length))
  if first or current == '' then call('HSET', KEYS[2], 'since', first or last) end
end
return finish(metadata.partial)
