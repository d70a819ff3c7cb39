SELECT * FROM t
SELECT * FROM ks.t;
SELECT * FROM t;;;
select a from t
SELECT a, b, "C" FROM "T"
SELECT a AS x, b AS "Y" FROM t
SELECT DISTINCT a FROM t
SELECT DISTINCT a, b FROM t
SELECT distinct FROM t
SELECT distinct, a FROM t
SELECT distinct AS d FROM t
SELECT JSON * FROM t
SELECT JSON a, b FROM t WHERE a = 1
SELECT JSON DISTINCT a FROM t
SELECT json FROM t
SELECT json, a FROM t
SELECT json.a FROM t
SELECT count(*) FROM t
SELECT COUNT(*) AS n FROM t WHERE a = 1
SELECT count(1) FROM t
SELECT count(a) FROM t
SELECT count FROM t
SELECT key, type, values, list, map, ttl FROM t
SELECT min(a), max(b), sum(c), avg(d) FROM t
SELECT ks.f(a, b) FROM t
SELECT "F"(a) FROM t
SELECT now(), uuid(), currentTimestamp() FROM t
SELECT token(a, b) FROM t
SELECT writetime(a), ttl(b), maxwritetime(c) FROM t
SELECT WRITETIME(a.b), TTL(m['k']), maxwritetime(l[1..2]) FROM t
SELECT CAST(a AS text), CAST(b + 1 AS double) AS d FROM t
SELECT cast FROM t
SELECT toTimestamp(a), dateOf(b), toJson(c), fromJson('[]') FROM t
SELECT blobAsBigint(bigintAsBlob(3)) FROM t
SELECT a + b, a - b, a * b, a / b, a % b FROM t
SELECT a + b * c - d / e % f FROM t
SELECT (a + b) * c FROM t
SELECT - a, - - b, - (c + 1) FROM t
SELECT a - -1, a + -2.5 FROM t
SELECT a.b, a.b.c, a.b[1].c FROM t
SELECT m['x'], l[0], s[1..2], s[1..], s[..2], m['a'..'b'] FROM t
SELECT m[?], l[:i], s[?..?] FROM t
SELECT f(a).b, (a).b FROM t
SELECT (a, b), (1, 'x') FROM t
SELECT [a, b, 1], {a, b}, {'a': b}, {x: a, y: b} FROM t
SELECT [], {} FROM t
SELECT (int)a, (list<int>)[1, 2], (map<text, int>){'a': 1}, (frozen<ks.u>){a: 1} FROM t
SELECT (int)(text)a FROM t
SELECT 1, 'a', 1.5, true, null, 0xff, 1h, ? , :x FROM t
SELECT intasblob(1), NaN, -Infinity FROM t
SELECT similarity_cosine(v, [0.1, 0.2, 0.3]) FROM t
SELECT * FROM t WHERE a = 1
SELECT * FROM t WHERE a = 1 AND b = 'x' AND c = 1.5e10
SELECT * FROM t WHERE a < 1 AND b > 2 AND c <= 3 AND d >= 4 AND e != 5
SELECT * FROM t WHERE a IN (1, 2, 3)
SELECT * FROM t WHERE a IN ()
SELECT * FROM t WHERE a IN ? AND b IN :bs
SELECT * FROM t WHERE (a, b) = (1, 2)
SELECT * FROM t WHERE (a, b) > (1, 2) AND (a, b) <= ?
SELECT * FROM t WHERE (a, b) IN ((1, 2), (3, 4))
SELECT * FROM t WHERE (a, b) IN (?, ?)
SELECT * FROM t WHERE (a, b) IN ?
SELECT * FROM t WHERE (a, b) IN ()
SELECT * FROM t WHERE (a) = (1)
SELECT * FROM t WHERE (a = 1) AND ((b = 2))
SELECT * FROM t WHERE a CONTAINS 1 AND b CONTAINS KEY 'x'
SELECT * FROM t WHERE a LIKE '%x%'
SELECT * FROM t WHERE a BETWEEN 1 AND 5 AND b = 2
SELECT * FROM t WHERE token(a) BETWEEN 1 AND 5
SELECT * FROM t WHERE (a, b) BETWEEN (1, 2) AND (3, 4)
SELECT * FROM t WHERE m['a'] = 1 AND m[?] > 2
SELECT * FROM t WHERE a IS NOT NULL
SELECT * FROM t WHERE token(a, b) > token(1, 'x')
SELECT * FROM t WHERE TOKEN(a) <= ?
SELECT * FROM t WHERE a = now() - 1d
SELECT * FROM t WHERE a > currentDate() - 2w3d AND b < toTimestamp(now())
SELECT * FROM t WHERE a = 1 + 2 * 3 - 4 / 5 % 6
SELECT * FROM t WHERE a = (int)1 AND b = (tuple<int, text>)(1, 'x')
SELECT * FROM t WHERE a = (1, [2, 3], {4, 5}, {'a': {b: 6}})
SELECT * FROM t WHERE a = {} AND b = []
SELECT * FROM t WHERE a = {x: 1, "Y": [2]}
SELECT * FROM t WHERE a = {1: {'a', 'b'}, 2: {}}
SELECT * FROM t WHERE a = {f(1): 2} AND b = {ks.f(1), 2}
SELECT * FROM t WHERE a = - 5 AND b = - f(1)
SELECT * FROM t WHERE a = null
SELECT * FROM t WHERE a = CAST(1 AS bigint)
SELECT * FROM t WHERE expr(idx, 'query')
SELECT * FROM t WHERE expr(idx, ?) AND a = 1
SELECT * FROM t WHERE expr = 1
SELECT * FROM t WHERE a = 'it''s' AND b = $$it's$$ AND c = ''
SELECT * FROM t WHERE "" = 1
SELECT * FROM t WHERE a = 123e4567-e89b-12d3-a456-426614174000
SELECT * FROM t WHERE a = ABCDEFAB-e89b-12d3-a456-426614174000
SELECT * FROM t WHERE a = 0x AND b = 0xCAFEbabe AND c = 0XFF
SELECT * FROM t WHERE a = P1Y2M3DT4H5M6S AND b = P2W AND c = -P1D AND d = PT5M AND e = P0001-02-03T04:05:06
SELECT * FROM t WHERE a = 1y2mo3w4d5h6m7s8ms9us10ns AND b = -1h30m AND c = 5µs
SELECT * FROM t WHERE a = 1. AND b = 1.5E+3 AND c = -0.0 AND d = 1e-9
SELECT * FROM t WHERE a = nan AND b = -NaN AND c = INFINITY AND d = -infinity
SELECT * FROM t WHERE a = TRUE AND b = False
SELECT * FROM t WHERE a = 123456789012345678901234567890
SELECT * FROM t WHERE key = 1 AND type = 2 AND exists = 3 AND contains = 4
SELECT * FROM t GROUP BY a
SELECT a, count(*) FROM t GROUP BY a, b, f(c, 1d)
SELECT * FROM t WHERE a = 1 ORDER BY b
SELECT * FROM t WHERE a = 1 ORDER BY b ASC, c DESC
SELECT * FROM t ORDER BY v ANN OF [0.1, 0.2] LIMIT 10
SELECT * FROM t ORDER BY v ANN OF ? LIMIT ?
SELECT * FROM t ORDER BY ann
SELECT * FROM t LIMIT 10
SELECT * FROM t LIMIT ?
SELECT * FROM t LIMIT :n
SELECT * FROM t PER PARTITION LIMIT 2
SELECT * FROM t PER PARTITION LIMIT ? LIMIT ?
SELECT * FROM t ALLOW FILTERING
SELECT a, b FROM ks.t WHERE a = ? AND b IN (?, :y) GROUP BY a ORDER BY b DESC PER PARTITION LIMIT 1 LIMIT 100 ALLOW FILTERING
SELECT (a) FROM t GROUP BY (a) PER PARTITION LIMIT 1
SELECT (a) AS x FROM t
SELECT * FROM t WHERE/* here */a = 1 // a remark
SELECT a AS count, b AS ttl, c AS "select" FROM t
SELECT system.f(a), x.y FROM t
SELECT group, per, partition, language, user FROM t
SELECT a FROM key.type WHERE json = 1 AND distinct = 2 AND cast = 3

# EXPLAIN, which is not a keyword
EXPLAIN SELECT * FROM t WHERE k = ? LIMIT ?
explain SELECT explain, explain(explain) AS explain FROM explain.explain WHERE explain = :explain
