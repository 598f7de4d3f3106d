-- Files that seem to be stored more than once; clones and hard links are no waste
-- :min_size = 1048576  the smallest size in bytes
-- :verify = false  read all bytes of the candidates
-- :limit = 20  the most rows
-- chart: path wasted_bytes
WITH repeated AS MATERIALIZED (
  SELECT size FROM files
  WHERE size >= max(:min_size, 1) AND kind = 'file' AND is_first
  GROUP BY size HAVING count(*) > 1
),
-- One name for each set of files that share their bytes.
stored AS (
  SELECT min(path) AS path, size, max(bytes) AS bytes, max(checksum) AS checksum
  FROM files
  WHERE size >= (SELECT min(size) FROM repeated) AND size IN repeated AND kind = 'file' AND is_first
  GROUP BY size, storage
),
counted AS MATERIALIZED (
  SELECT *, count(*) OVER (PARTITION BY size, checksum) AS equal,
         count(*) OVER (PARTITION BY size) AS of_size,
         sum(checksum IS NULL) OVER (PARTITION BY size) AS unread,
         row_number() OVER (PARTITION BY size ORDER BY checksum IS NULL, path) AS place
  FROM stored
),
candidates AS MATERIALIZED (
  SELECT path, size, bytes, iif(:verify, sha256(path), checksum) AS mark FROM counted
  WHERE equal > 1 OR (unread > 0 AND of_size > 1)
  -- A file without a checksum may be a copy of one that has it.
  UNION ALL SELECT path, size, bytes, NULL FROM counted
  WHERE unread > 0 AND place = 1 AND checksum IS NOT NULL
)
SELECT sum(bytes) - max(bytes) AS wasted_bytes, count(*) AS copies, size,
       CASE WHEN :verify THEN 'bytes' WHEN mark IS NULL THEN 'size' ELSE 'checksum' END AS same,
       min(path) AS path, max(path) AS other
FROM candidates
WHERE mark IS NOT NULL OR NOT :verify
GROUP BY size, mark
HAVING count(*) > 1
ORDER BY 1 DESC, 5
LIMIT :limit
