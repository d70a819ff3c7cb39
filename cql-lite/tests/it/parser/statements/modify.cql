INSERT INTO t (a) VALUES (1)
INSERT INTO ks.t (a, b, "C") VALUES (1, 'x', null)
INSERT INTO t (a, b) VALUES (?, ?)
INSERT INTO t (a, b) VALUES (:a, :b)
INSERT INTO t (a, b) VALUES (:"A", :key)
INSERT INTO t (a) VALUES (1) IF NOT EXISTS
INSERT INTO t (a) VALUES (1) USING TTL 10
INSERT INTO t (a) VALUES (1) USING TIMESTAMP 10
INSERT INTO t (a) VALUES (1) USING TTL ? AND TIMESTAMP :ts
INSERT INTO t (a) VALUES (1) USING TIMESTAMP 1 AND TIMESTAMP 2
INSERT INTO t (a) VALUES (1) IF NOT EXISTS USING TTL 10 AND TIMESTAMP 5
INSERT INTO t (a, b, c) VALUES ([1, 2], {1, 2}, {'a': 1})
INSERT INTO t (a, b) VALUES ((1, 'x'), {street: 'a', zip: 1})
INSERT INTO t (a) VALUES ([[1], [], [2, 3]])
INSERT INTO t (a) VALUES (now())
INSERT INTO t (a) VALUES (uuid())
INSERT INTO t (a) VALUES (ks.f(1, g('x')))
INSERT INTO t (a) VALUES (token(1))
INSERT INTO t (a) VALUES ((blob)0x01)
INSERT INTO t (a) VALUES ((list<frozen<set<int>>>)[])
INSERT INTO t (a) VALUES (blob(1))
INSERT INTO t (v) VALUES ([0.1, -0.2, 3])
INSERT INTO t (a, b) VALUES ('日本語', 'emoji 🙂')
INSERT INTO "日本" (a) VALUES (1)
INSERT INTO t JSON '{"a": 1}'
INSERT INTO t JSON '{"a": 1}' DEFAULT NULL
INSERT INTO t JSON '{"a": 1}' DEFAULT UNSET
INSERT INTO t JSON ? IF NOT EXISTS USING TTL 5
INSERT INTO t JSON :doc DEFAULT UNSET
UPDATE t SET a = 1 WHERE k = 1
UPDATE ks.t SET a = 1, b = 'x' WHERE k = 1 AND c = 2
UPDATE t USING TTL 10 SET a = 1 WHERE k = 1
UPDATE t USING TTL ? AND TIMESTAMP ? SET a = ? WHERE k = ?
UPDATE t USING TIMESTAMP 1 AND TTL 2 SET a = 1 WHERE k = 1
UPDATE t SET c = c + 1 WHERE k = 1
UPDATE t SET c = c - 1 WHERE k = 1
UPDATE t SET c = c -1 WHERE k = 1
UPDATE t SET c = c+1 WHERE k = 1
UPDATE t SET c += 1, d -= 2 WHERE k = 1
UPDATE t SET c=c+? WHERE k = 1
UPDATE t SET l = l + [1, 2], s = s + {1}, m = m + {'a': 1} WHERE k = 1
UPDATE t SET l = l - [1], s = s - {1}, m = m - {'a'} WHERE k = 1
UPDATE t SET l = [1, 2] + l WHERE k = 1
UPDATE t SET l = ? + l WHERE k = 1
UPDATE t SET l = [1] + [2] + l WHERE k = 1
UPDATE t SET l = f(1) + l WHERE k = 1
UPDATE t SET l += [1], s += {1}, m += {'a': 1}, s2 -= {2} WHERE k = 1
UPDATE t SET l[0] = 1, m['a'] = 2, m[?] = ? WHERE k = 1
UPDATE t SET u.street = 'x', u.zip = 1 WHERE k = 1
UPDATE t SET a = 1 + 2, b = f(1) + g(2) WHERE k = 1
UPDATE t SET a = null WHERE k = 1
UPDATE t SET a = 1 WHERE k IN (1, 2)
UPDATE t SET a = 1 WHERE (k, c) IN ((1, 2))
UPDATE t SET a = 1 WHERE k = 1 IF EXISTS
UPDATE t SET a = 1 WHERE k = 1 IF a = 2
UPDATE t SET a = 1 WHERE k = 1 IF a = 2 AND b > 3 AND c != null
UPDATE t SET a = 1 WHERE k = 1 IF a IN (1, 2) AND b IN ? AND c IN ()
UPDATE t SET a = 1 WHERE k = 1 IF l[0] = 1 AND m['a'] IN (1) AND u.f <= 2 AND u.g IN :x
UPDATE t SET a = 1 WHERE k = 1 IF s CONTAINS 1 AND m CONTAINS KEY 'a'
UPDATE t SET a = 1 WHERE k = 1 IF exists = true
UPDATE t SET "" = 1 WHERE k = 1
UPDATE t SET key = key + 1, values = values - {1} WHERE type = 1
DELETE FROM t WHERE k = 1
DELETE a FROM t WHERE k = 1
DELETE a, b, "C" FROM ks.t WHERE k = 1 AND c > 2 AND c <= 3
DELETE l[0], m['a'], m[?], u.street FROM t WHERE k = 1
DELETE FROM t USING TIMESTAMP 10 WHERE k = 1
DELETE a FROM t USING TIMESTAMP ? WHERE k = ?
DELETE FROM t WHERE k = 1 IF EXISTS
DELETE a FROM t WHERE k = 1 IF a = 1 AND b IN (1)
DELETE FROM t WHERE k IN (1, 2) AND (c, d) = (1, 2)
DELETE FROM t WHERE k = ? AND (c) > (?)
BEGIN BATCH APPLY BATCH
BEGIN BATCH INSERT INTO t (a) VALUES (1); UPDATE t SET a = 1 WHERE k = 1; DELETE FROM t WHERE k = 1; APPLY BATCH
BEGIN BATCH INSERT INTO t (a) VALUES (1) UPDATE t SET a = 1 WHERE k = 1 DELETE FROM t WHERE k = 1 APPLY BATCH;
BEGIN UNLOGGED BATCH INSERT INTO t (a) VALUES (?); INSERT INTO t JSON ?; APPLY BATCH
BEGIN COUNTER BATCH UPDATE t SET c = c + 1 WHERE k = 1; APPLY BATCH
BEGIN BATCH USING TIMESTAMP 5 INSERT INTO t (a) VALUES (1); APPLY BATCH
BEGIN BATCH USING TIMESTAMP ? AND TTL ? UPDATE t USING TTL ? SET a = ? WHERE k = ? IF a = ?; APPLY BATCH
BEGIN BATCH INSERT INTO t (a) VALUES (1) IF NOT EXISTS; APPLY BATCH
TRUNCATE t
TRUNCATE TABLE ks.t
TRUNCATE columnfamily t
USE ks
USE "Ks";
use system
INSERT INTO t (a) VALUES (('x'))
INSERT INTO t (a) VALUES (('org.apache.cassandra.db.marshal.UTF8Type')'x')
INSERT INTO t (a, b) VALUES (CAST(('x') AS text), ('a', 'b'))
UPDATE t SET a = ('x') WHERE k = ('y') IF b = ('z')

# EXPLAIN
EXPLAIN INSERT INTO t (k) VALUES (?)
EXPLAIN UPDATE t SET v = ? WHERE k = ? IF EXISTS
EXPLAIN DELETE FROM t WHERE k = 1
EXPLAIN BEGIN BATCH DELETE FROM t WHERE k = ?; DELETE FROM t WHERE k = ?; APPLY BATCH
