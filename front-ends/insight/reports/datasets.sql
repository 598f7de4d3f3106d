-- Datasets with their samples and splits
-- :limit = 20  the most rows
-- chart: path size
SELECT path, owner, format, samples, is_estimated, splits, files, size, unread, damaged
FROM datasets
ORDER BY size DESC, path
LIMIT :limit
