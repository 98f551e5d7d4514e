-- Return the Unix time in milliseconds on the server of KEYS[1].

local now = redis.call('TIME')
return now[1] * 1000 + math.floor(now[2] / 1000)
