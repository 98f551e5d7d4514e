-- Find an event's entry in a stream. Read-only.
--
-- KEYS[1]  stream   the event stream
-- KEYS[2]  hash     its metadata (unused)
-- ARGV[1]  event ID
-- ARGV[2]  entry ID to start at; exclusive if prefixed with '('
-- ARGV[3]  number of the event's batch
-- ARGV[4]  maximum entries to scan
--
-- Returns {entry ID ('' if not found), next cursor ('' if finished)}. Batches are in ascending order, so the search
-- stops at the end of a later batch. Pages are small because payloads may be large.

local start, remaining = ARGV[2], tonumber(ARGV[4])
while remaining > 0 do
  local entries = redis.call('XRANGE', KEYS[1], start, '+', 'COUNT', 10)
  for _, entry in ipairs(entries) do
    local fields = entry[2]
    for i = 1, #fields, 2 do
      if fields[i] == 'id' and fields[i + 1] == ARGV[1] then return {entry[1], ''} end
    end
    local number = fields[#fields - 1] == 'batch' and string.match(fields[#fields], '^(%d+):')
    if number and tonumber(number) > tonumber(ARGV[3]) then return {'', ''} end
  end
  if #entries < 10 then return {'', ''} end
  start, remaining = '(' .. entries[#entries][1], remaining - #entries
end
return {'', start}
