-- Prepended to both publish scripts. Tracks a batch that is published in pieces (see pieces.py).
--
-- KEYS[2]  hash     the metadata, with the field:
--            partial  marker, generation and progress of an incomplete batch, separated by spaces
-- ARGV[9]  expected progress ('' for none); absent if the batch is published whole
-- ARGV[10] progress after this piece; '' for the last piece, 'probe' to test only whether the server accepts writes
-- ARGV[11] the marker that the stream has until the last piece
--
-- The progress is in the marker's hash, so Redis loses it whenever it loses the pieces. It is valid only for the marker
-- and the generation in `replayed` that it was written with. Every restart deletes `replayed`, also a restart by a relay
-- that does not know `partial`.

local is_piece = ARGV[9] ~= nil
local is_last = not is_piece or ARGV[10] == ''

local function read_progress(marker)
  local found = redis.call('HMGET', KEYS[2], 'partial', 'replayed')
  local written_at, generation, progress = string.match(found[1] or '', '^(%S+) (%d+) (%S+)$')
  return written_at == marker and generation == string.match(found[2] or '', '^(%d+):%d+$') and progress or ''
end

-- Return the reply if nothing is to be published, otherwise nil. A piece's reply is {marker, progress, 1 if written}.
local function rejection(marker)
  local mismatch = ARGV[2] == '' or marker ~= ARGV[1] or (marker == ARGV[2] and ARGV[6] == '')
  if not is_piece then return mismatch and marker or nil end
  local progress = read_progress(marker)
  if ARGV[10] == 'probe' then redis.call('HSET', KEYS[2], 'waited', '1') end
  if mismatch or ARGV[10] == 'probe' or progress ~= ARGV[9] then return {marker, progress, 0} end
end

-- Update `replayed` and `partial` after the entries were added, and return the reply. `may_have_partial` is false if the
-- caller has found that field missing.
local function finish(may_have_partial)
  if ARGV[6] == 'restart' then redis.call('HDEL', KEYS[2], 'replayed') end
  local generation, appends
  if ARGV[6] == 'append' or not is_last then
    generation, appends = string.match(redis.call('HMGET', KEYS[2], 'replayed')[1] or '', '^(%d+):(%d+)$')
    if not generation then
      local now = redis.call('TIME')
      generation, appends = string.format('%d%06d', now[1], now[2]), 0
    end
    redis.call('HSET', KEYS[2], 'replayed', generation .. ':' .. string.format('%d', appends + (is_last and 1 or 0)))
  end
  if not is_last then
    redis.call('HSET', KEYS[2], 'partial', ARGV[11] .. ' ' .. generation .. ' ' .. ARGV[10])
    return {ARGV[11], ARGV[10], 1}
  end
  if may_have_partial then redis.call('HDEL', KEYS[2], 'partial') end
  return is_piece and {ARGV[2], '', 1} or ARGV[2]
end

local new_marker = is_last and ARGV[2] or ARGV[11]

