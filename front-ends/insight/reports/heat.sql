-- Directories by the bytes that were read from them lately
-- :days = 7  in how many days, with today; at most 35
-- :limit = 20  the most rows
-- chart: directory read_bytes
SELECT directory, sum(read_bytes) AS read_bytes, sum(opens) AS opens, count(*) AS days,
       date(max(day_at), 'unixepoch') AS last
FROM heat
WHERE day_at > unixepoch() - max(:days, 1) * 86400
GROUP BY directory
ORDER BY 2 DESC, 3 DESC, 1
LIMIT :limit
