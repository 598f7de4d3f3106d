-- Models, without the checkpoints of runs
-- :limit = 20  the most rows
-- chart: path size
SELECT path, owner, layout, architecture, parameters, precision, size, unread, damaged
FROM models
WHERE NOT is_checkpoint
ORDER BY size DESC, path
LIMIT :limit
