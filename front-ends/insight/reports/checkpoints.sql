-- Checkpoints that have newer ones, and that nobody has used for a time
-- :keep = 3  how many of the newest of each run are left out; at least one is
-- :days = 7  for how many days they were neither written nor read
-- :limit = 20  the most rows
-- chart: path bytes
SELECT path, owner, bytes, newer, date(written_at, 'unixepoch') AS written,
       coalesce(date(read_at, 'unixepoch'), 'never') AS read
FROM checkpoints
WHERE newer >= max(:keep, 1)
  AND max(written_at, coalesce(read_at, written_at)) <= unixepoch() - :days * 86400
ORDER BY bytes DESC, path
LIMIT :limit
