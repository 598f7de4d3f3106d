-- What grew or shrank between two snapshots, or since one
-- :from = ?  the name or path of the earlier snapshot
-- :to = NULL  the later snapshot; without it, the live tree
-- :depth = 1  how many levels below the snapshot's directory
-- :limit = 20  the most rows
-- chart: directory growth_bytes
WITH covered(path) AS MATERIALIZED (
  SELECT directory FROM snapshots
  WHERE CAST(:from AS TEXT) IN (name, path) OR CAST(:to AS TEXT) IN (name, path)
),
-- Snapshots of two directories are compared where both have the files.
top(path) AS MATERIALIZED (
  SELECT iif(ancestor(max(path), min(path), 0) IS NULL AND min(path) IS NOT NULL,
             refuse('the snapshots have no directory in common; give two of one tree'), max(path))
  FROM covered
),
sides(directory, kind, files, before, after) AS (
  SELECT directory, kind, -inodes, bytes, 0 FROM usage_at(:from)
  UNION ALL SELECT directory, kind, inodes, 0, bytes FROM usage_at(:to)
  UNION ALL SELECT directory, kind, inodes, 0, bytes FROM usage WHERE :to IS NULL
)
SELECT ancestor(directory, (SELECT path FROM top), :depth) AS directory,
       sum(before) AS before_bytes, sum(after) AS after_bytes,
       sum(after - before) AS growth_bytes, sum(files) AS more_files
FROM sides
WHERE kind != 'directory'
GROUP BY 1
HAVING ancestor(sides.directory, (SELECT path FROM top), 0) IS NOT NULL
   AND (growth_bytes != 0 OR more_files != 0)
ORDER BY abs(growth_bytes) DESC, 1
LIMIT :limit
