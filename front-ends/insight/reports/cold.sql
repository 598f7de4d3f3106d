-- Directories whose files nobody has read or written for a time
-- :days = 30  for how many days
-- :limit = 20  the most rows
-- chart: path bytes
SELECT path, owner, files, bytes, date(written_at, 'unixepoch') AS written,
       coalesce(date(read_at, 'unixepoch'), 'never') AS read, date(used_at, 'unixepoch') AS used
FROM directories
WHERE files > 0 AND used_at < unixepoch() - :days * 86400
ORDER BY bytes DESC, path
LIMIT :limit
