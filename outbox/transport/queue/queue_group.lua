-- Assign a queue to a consumer, or release it.
--
-- KEYS     see queue.lua, which is prepended
-- ARGV[1]  'open' or 'drop'
-- ARGV[2]  group
--
-- Returns 1 if the owner changed, otherwise 0.

sizes()
local group = call('HGET', metadata, 'group')
if ARGV[1] == 'drop' then return group == ARGV[2] and call('HDEL', metadata, 'group') or 0 end
if group and group ~= ARGV[2] then
  return redis.error_reply('ERR this queue is owned by consumer ' .. group
    .. ', and a queue can have only one consumer: '
    .. 'two ledgers would run each job twice. If ' .. group .. ' is decommissioned, '
    .. '`outbox drop-group ' .. group .. '` releases the queue')
end
return group and 0 or call('HSET', metadata, 'group', ARGV[2])
