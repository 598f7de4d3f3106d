-- Space by directory, with everything below it
-- :depth = 1  how many levels below the top
-- :limit = 20  the most rows
-- chart: path/ bytes
SELECT path, owner, total_files AS files, total_bytes AS bytes
FROM directories
WHERE depth <= :depth
ORDER BY total_bytes DESC, path
LIMIT :limit
