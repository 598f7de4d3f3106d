-- Training runs with their steps, losses, and last and best checkpoints
-- :limit = 20  the most rows
-- chart: path bytes
SELECT path, owner, layout, parameters, steps, round(loss, 4) AS loss, round(eval_loss, 4) AS eval_loss,
       checkpoints, bytes, ltrim(substr(last, length(path) + 1), '/') AS last,
       ltrim(substr(best, length(path) + 1), '/') AS best, date(written_at, 'unixepoch') AS written
FROM runs
ORDER BY written_at DESC, path
LIMIT :limit
