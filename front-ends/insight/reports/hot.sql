-- The directories with the most metadata operations during one second
-- :limit = 20  the most rows
-- chart: directory operations
SELECT directory, operations, waited_ms
FROM activity
ORDER BY operations DESC, directory
LIMIT :limit
