-- Reads the server's clock through a proxy that forwards only commands with a key.
--
-- KEYS[1]  the key by which the proxy chooses the server
--
-- Reply: as for `TIME`.

return redis.call('TIME')
