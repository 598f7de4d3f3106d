-- Space by owner
-- :limit = 20  the most rows
-- chart: owner bytes
SELECT owner, sum(inodes) AS inodes, sum(bytes) AS bytes,
       round(100.0 * sum(bytes) / sum(sum(bytes)) OVER (), 1) AS percent
FROM usage
GROUP BY uid
ORDER BY 3 DESC, owner
LIMIT :limit
