CREATE TABLE t (k int PRIMARY KEY, a ascii, bi bigint, bl blob, bo boolean, da date, de decimal, do double, du duration, fl float, ip inet, i int, si smallint, te text, ti time, ts timestamp, tu timeuuid, ty tinyint, u uuid, vi varint)
INSERT INTO t (k, a, bi, bl, bo, da, de, do, du, fl, ip, i, si, te, ti, ts, tu, ty, u, vi) VALUES (1, 'abc', 9223372036854775807, 0xff00, true, '2024-02-29', 1.50, 2.5e10, 1y2mo3d4h, 1.5, '127.0.0.1', -5, 32767, 'text''s', '12:34:56.789', '2024-01-01T00:00:00Z', 50554d6e-29bb-11e5-b345-feff819cdc9f, -128, 123e4567-e89b-12d3-a456-426614174000, 123456789012345678901234567890)
SELECT a, bi, bl, bo FROM t
=> 'abc' | 9223372036854775807 | 0xff00 | true
SELECT da, de, do, du, fl FROM t
=> '2024-02-29' | 1.50 | 2.5E10 | 1y2mo3d4h | 1.5
SELECT ip, i, si, te, ti FROM t
=> '127.0.0.1' | -5 | 32767 | 'text''s' | '12:34:56.789000000'
SELECT ts, tu, ty, u, vi FROM t
=> '2024-01-01T00:00:00.000Z' | 50554d6e-29bb-11e5-b345-feff819cdc9f | -128 | 123e4567-e89b-12d3-a456-426614174000 | 123456789012345678901234567890
INSERT INTO t (k, i) VALUES (1, 3000000000)
!! Unable to make int from '3000000000'
INSERT INTO t (k, ty) VALUES (1, 128)
!! Unable to make byte from '128'
INSERT INTO t (k, bo) VALUES (1, 1)
!! Invalid INTEGER constant (1) for "bo" of type boolean
INSERT INTO t (k, i) VALUES (1, 1.5)
!! Invalid FLOAT constant (1.5) for "i" of type int
INSERT INTO t (k, fl) VALUES (2, 1)
INSERT INTO t (k, ts) VALUES (2, 1704067200000)
SELECT fl, ts FROM t WHERE k = 2
=> 1.0 | '2024-01-01T00:00:00.000Z'
INSERT INTO t (k, u) VALUES (1, 'x')
!! Invalid STRING constant (x) for "u" of type uuid
INSERT INTO t (k, te) VALUES (1, 5)
!! Invalid INTEGER constant (5) for "te" of type text
INSERT INTO t (k, i) VALUES (3, (int)5)
SELECT i FROM t WHERE k = 3
=> 5
-- spelling is kept where it differs from the canonical form
CREATE TABLE s (k int, d decimal, v int, PRIMARY KEY (k, d))
INSERT INTO s (k, d, v) VALUES (1, 1.0, 1)
INSERT INTO s (k, d, v) VALUES (1, 1.00, 2)
SELECT d, v FROM s
=> 1.00 | 2
SELECT v FROM s WHERE k = 1 AND d = 1
=> 2
-- spellings of one clustering value are one group; those of a partition key are two partitions
CREATE TABLE g (k decimal, d decimal, c int, PRIMARY KEY (k, d, c))
INSERT INTO g (k, d, c) VALUES (1, 1.0, 1)
INSERT INTO g (k, d, c) VALUES (1, 1.00, 2)
INSERT INTO g (k, d, c) VALUES (1, 1.0, 3)
SELECT d, count(*) FROM g WHERE k = 1 GROUP BY d
=> 1.0 | 3
INSERT INTO g (k, d, c) VALUES (1.0, 1.0, 1)
SELECT d FROM g GROUP BY k, d
=> 1.0
=> 1.0
-- a value of a compatible type is held to the rules of the type that receives it
CREATE TABLE r (k int PRIMARY KEY, d date, s frozen<set<blob>>)
INSERT INTO r (k, d) VALUES (1, blobAsInt(0x))
!! Expected 4 byte long for date (0)
INSERT INTO r (k, d) VALUES (1, (int) blobAsInt(0x))
!! Expected 4 byte long for date (0)
INSERT INTO r (k, d) VALUES (1, CAST(blobAsInt(0x) AS int))
!! Expected 4 byte long for date (0)
INSERT INTO r (k, d, s) VALUES (1, blobAsInt(0x80000000), (set<int>) {-1, 1})
SELECT d, s FROM r
=> '1970-01-01' | {0x00000001, 0xffffffff}
-- what a SELECT puts together has parts of the types that it says
CREATE TYPE pair (a int, b text)
CREATE TABLE m (k int PRIMARY KEY, b bigint, f float)
INSERT INTO m (k, b, f) VALUES (1, 2, 0.5)
SELECT [1, b], {k: 3, 2: f}, (pair) {a: k}, (map<int, int>) {}, (set<int>) {} FROM m
=> [1, 2] | {1: 3.0, 2: 0.5} | {a: 1, b: null} | {} | {}
SELECT {max(k): min(b), 5: count(*)} FROM m WHERE k = 1
=> {1: 2, 5: 1}
SELECT [k, f] FROM m
!! f is not of the expected type: int
SELECT (int) [k] FROM m
!! [k] is not of the expected type: int
SELECT (vector<float, 2>) [f] FROM m
!! [f] is not of the expected type: vector<float, 2>
SELECT (pair) {c: k} FROM m
!! Unknown field 'c' in value of user defined type pair
