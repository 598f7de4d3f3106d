-- Which checkpoints can be deleted, what that frees, and why the others stay
-- :keep = 3  how many of the newest of each run stay
-- :days = 7  those that were written or read within so many days stay
-- :ignore_unknown_readers = false  also offer those that a program without a job has read
-- :limit = 20  the most rows
-- chart: path freed_bytes
WITH judged AS (
  SELECT *, CASE
    WHEN keep_reason IS NOT NULL THEN keep_reason
    WHEN newer < :keep THEN format('it is one of the %d newest of its run', :keep)
    WHEN max(written_at, coalesce(read_at, 0)) > unixepoch() - :days * 86400
      THEN format('it was used within %d days', :days)
    WHEN has_unknown_reader AND NOT :ignore_unknown_readers
      THEN 'a program without a job has read it, and may have begun from it'
  END AS stays
  FROM deletions
)
SELECT iif(stays IS NULL, 'delete', 'keep') AS action, path, bytes,
       iif(stays IS NULL, freed_bytes, NULL) AS freed_bytes,
       coalesce(stays, format('%d newer; last used %s', newer, date(max(written_at, coalesce(read_at, 0)), 'unixepoch'))
         || iif(linked_bytes > 0, '; hard links keep bytes', '')
         || iif(snapshot_bytes > 0, '; a snapshot keeps bytes', '')
         || iif(cloned_bytes > 0, '; clones or an import may keep bytes', '')) AS reason,
       version
FROM judged
ORDER BY action, run, newer DESC, path
LIMIT :limit
