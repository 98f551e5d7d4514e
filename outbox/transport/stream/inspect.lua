-- Report the state of a stream and its groups, and optionally trim entries that every group has acknowledged.
--
-- KEYS     see marker.lua, which is prepended
-- ARGV[1]  minimum age of trimmed entries in milliseconds (0 for any age); '' disables trimming
-- ARGV[2]  batch through which the declared groups have acknowledged everything; '' if unknown
-- ARGV[3…] declared groups; nothing is trimmed if one is missing, because the server may have lost it
--
-- Returns {length, missing, trimmed, marker, groups}:
--   missing  entries removed externally since the marker's last restart, unless no group needs them
--   trimmed  entries trimmed by this call
--   groups   each {name, pending, oldest pending ID or '', first batch still needed, batch of the first undelivered
--            entry, undelivered entries in that batch, lowest consumer idle time in milliseconds or -1}
-- A batch is given as the label of its last entry, as '' if none remains, or as '?' if the entry predates the marker's
-- restart and may use another numbering.
--
-- Read-only if ARGV[1] and ARGV[2] are ''. XTRIM and HDEL work when memory is full. If HINCRBY is rejected, `absent` is
-- deleted and one entry is reported missing until the marker's next restart: duplicates are preferable to loss.

local marker, stream_info, since, absent = read_marker()
if not stream_info then return {0, 0, 0, '', {}} end

local cache = {}  -- cache: groups are often at the same position

local function batch_from(start)  -- label of the first batch at or after `start`, and its remaining entries
  if stream_info['length'] == 0 or start == '(' .. stream_info['last-generated-id'] then return '', 0 end
  if cache[start] then return unpack(cache[start]) end
  local function found(batch, count)
    cache[start] = {batch, count}
    return batch, count
  end
  -- XRANGE reads whole entries and blocks the server, so pages grow only while entries are small.
  local from, count, page_size = start, 0, 1
  while from ~= '(18446744073709551615-18446744073709551615' do  -- Redis rejects a range after the maximum ID
    local entries, bytes = call('XRANGE', KEYS[1], from, '+', 'COUNT', page_size), 0
    if count == 0 and #entries > 0 and (not since or earlier(entries[1][1], since)) then return found('?', 0) end
    for i = 1, #entries do
      local fields = entries[i][2]
      count = count + 1
      local label = fields[#fields - 1] == 'batch' and string.match(fields[#fields], '^%d+:[%w-]+$')
      if label then return found(label, count) end
      for field = 1, #fields do bytes = bytes + #fields[field] end
    end
    if #entries < page_size then break end
    from = '(' .. entries[#entries][1]
    page_size = bytes < 65536 and math.min(page_size * 2, 16) or 1
  end
  return found('', count)
end

local function next_id(id)  -- the next ID, or the same ID if it exceeds Lua's precision, which retains the entry
  local time, number = string.match(id, '^(%d+)-(%d+)$')
  return #number > 15 and id or time .. '-' .. string.format('%d', number + 1)
end

local groups, names, limit = {}, {}, false
if ARGV[1] ~= '' and stream_info['length'] > 0 then
  local now = call('TIME')
  local time = now[1] * 1000 + math.floor(now[2] / 1000)
  limit = string.format('%d-0', math.max(time - ARGV[1], 0))
  -- Future IDs (after a clock was set back) give no age, and their entries would outlive the ledger rows.
  local future = earlier(string.format('%d-0', time + 60000), stream_info['last-generated-id'])
  if ARGV[1] == '0' or future then limit = '18446744073709551615-0' end
end
for _, info in ipairs(call('XINFO', 'GROUPS', KEYS[1])) do
  local group = to_table(info)
  local delivered, oldest = group['last-delivered-id'], ''
  local undelivered, undelivered_count = batch_from('(' .. delivered)
  local needed, keep = undelivered, next_id(delivered)
  if group['pending'] > 0 then
    oldest = call('XPENDING', KEYS[1], group['name'])[2]
    -- `keep` is earlier than `oldest` only if XGROUP SETID moved the group back.
    if not earlier(keep, oldest) then needed, keep = batch_from(oldest), oldest end
  end
  if limit and earlier(keep, limit) then limit = keep end
  names[group['name']] = true
  local idle = -1
  for _, consumer in ipairs(call('XINFO', 'CONSUMERS', KEYS[1], group['name'])) do
    local since = to_table(consumer)['idle']
    if idle < 0 or since < idle then idle = since end
  end
  groups[#groups + 1] = {group['name'], group['pending'], oldest, needed, undelivered, undelivered_count, idle}
end
local declared, complete = {}, true  -- complete: the existing groups are exactly the declared ones
for i = 3, #ARGV do
  declared[ARGV[i]] = true
  if not names[ARGV[i]] then limit, complete = false, false end
end
for name in pairs(names) do complete = complete and declared[name] end

local trimmed = 0
if limit and #groups > 0 and earlier(stream_info['recorded-first-entry-id'], limit) then
  -- Trim exactly, or the last hundred entries of an idle stream would outlive the ledger rows.
  trimmed = call('XTRIM', KEYS[1], 'MINID', '=', limit)
  if trimmed > 0 then redis.pcall('XTRIM', LATE, 'MINID', '=', limit) end
  if trimmed > 0 and absent and type(redis.pcall('HINCRBY', KEYS[2], 'absent', trimmed)) == 'table' then
    call('HDEL', KEYS[2], 'absent')
    absent = nil
  end
end
local stream = stream_info
if trimmed > 0 then stream = to_table(call('XINFO', 'STREAM', KEYS[1])) end
local missing = since and 1 or 0
if absent then missing = stream['entries-added'] - stream['length'] - absent - trimmed end
-- Repeated external trimming keeps removing old entries. The entries since the restart are intact if the first one
-- exists and XDEL removed no later one (XTRIM … ACKED may, but only if every existing group acknowledged it). If all
-- groups have also acknowledged everything before the restart, count the missing entries as trimmed by the relay.
local needed = tonumber(ARGV[2] or '')
if missing > 0 and needed and complete and since and not earlier(since, stream['recorded-first-entry-id'])
    and earlier(stream['max-deleted-entry-id'], since) then
  local first = tonumber(string.match(batch_from(since), '^%d+'))
  if first and first <= needed + 1 then
    missing = 0
    redis.pcall('HSET', KEYS[2], 'absent', string.format('%d', stream['entries-added'] - stream['length']))
  end
end
return {stream['length'], math.max(missing, 0), trimmed, marker, groups}
