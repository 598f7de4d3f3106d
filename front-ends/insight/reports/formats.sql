-- Models and data sets by directory, as `pando insight read` has found them
-- :limit = 20  the most rows
-- chart: directory+format size
SELECT directory, format, count(*) AS files, sum(size) AS size, sum(parameters) AS parameters,
       sum("rows") AS "rows", sum(estimated_samples) AS samples, count(error) AS damaged,
       sum(model_parameters) AS model_parameters, count(remark) AS incomplete
FROM contents
WHERE is_first
GROUP BY directory, format
ORDER BY 4 DESC, 1, 2
LIMIT :limit
