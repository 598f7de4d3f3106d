-- The largest files
-- :min_size = 0  the smallest size in bytes
-- :limit = 20  the most rows
-- chart: path size
SELECT path, owner, size, datetime(mtime, 'unixepoch') AS modified
FROM (
  SELECT path, owner, size, mtime FROM files
  WHERE size >= :min_size AND kind = 'file' AND is_first
  ORDER BY size DESC
  LIMIT :limit
)
ORDER BY size DESC, path
