-- Space by file name extension
-- :limit = 20  the most rows
-- chart: extension bytes
SELECT iif(extension = '', '(none)', extension) AS extension, sum(inodes) AS files,
       sum(bytes) AS bytes
FROM usage
WHERE kind = 'file'
GROUP BY usage.extension
ORDER BY 3 DESC, 1
LIMIT :limit
