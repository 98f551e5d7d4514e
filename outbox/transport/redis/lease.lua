-- Read or write the publisher lease of one outbox. `outbox.relay.recovery.lease` decides who may write it.
--
-- KEYS[1]  unused
-- KEYS[2]  hash     the fields of Lease in lease.py
-- ARGV     none to read, or: expected instance ('' for no lease), instance, origin, name, timeline, since, stamp,
--          and 1 if the holder is resting
--
-- Writes if the lease belongs to the expected instance or already to the new one. Returns the time in milliseconds,
-- followed by the fields if there is a lease. A malformed lease counts as none. The field `rested` equals `renewed` if
-- the holder was resting at that renewal.

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local names = {'instance', 'origin', 'name', 'timeline', 'since', 'stamp', 'renewed', 'rested'}
local SINCE, STAMP, RENEWED, RESTED = 5, 6, 7, 8
local lease = redis.call('HMGET', KEYS[2], unpack(names))
lease[RESTED] = lease[RESTED] or '0'
for i = 1, RENEWED do
  if not lease[i] or (i > 3 and (#lease[i] > 15 or not string.match(lease[i], '^%d+$'))) then
    lease = {}
    break
  end
end

local holder = lease[1] or ''
if #ARGV > 0 and (holder == ARGV[1] or holder == ARGV[2]) then
  local new, fields = {unpack(ARGV, 2)}, {}
  if holder == ARGV[2] then  -- relays of one database renew concurrently
    new[SINCE], new[STAMP] = lease[SINCE], string.format('%d', math.max(lease[STAMP], new[STAMP]))
  end
  new[RENEWED], lease = string.format('%d', now), new
  new[RESTED] = ARGV[8] == '1' and new[RENEWED] or '0'
  for i = 1, #names do fields[2 * i - 1], fields[2 * i] = names[i], lease[i] end
  redis.call('HSET', KEYS[2], unpack(fields))
end
return {now, unpack(lease)}
