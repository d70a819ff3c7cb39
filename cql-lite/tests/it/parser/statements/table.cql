CREATE TABLE t (a int PRIMARY KEY)
CREATE TABLE IF NOT EXISTS ks.t (a int, b text, PRIMARY KEY (a))
CREATE COLUMNFAMILY t (a int PRIMARY KEY)
CREATE TABLE t (a int, b int, c int, PRIMARY KEY (a, b, c))
CREATE TABLE t (a int, b int, c int, PRIMARY KEY ((a, b), c))
CREATE TABLE t (a int, b int, PRIMARY KEY ((a), b))
CREATE TABLE t (PRIMARY KEY (a, b), a int, b int)
CREATE TABLE t (a int PRIMARY KEY,)
CREATE TABLE t (a int, PRIMARY KEY (a),)
CREATE TABLE t (a int, s text static, b int, PRIMARY KEY (a, b))
CREATE TABLE t (a ascii, b bigint, c blob, d boolean, e counter, f date, g decimal, h double, i duration, j float, PRIMARY KEY (a))
CREATE TABLE t (a inet, b int, c smallint, d text, e time, f timestamp, g timeuuid, h tinyint, i uuid, j varchar, k varint, PRIMARY KEY (a))
CREATE TABLE t (a int PRIMARY KEY, l list<int>, s set<text>, m map<text, int>)
CREATE TABLE t (a int PRIMARY KEY, l frozen<list<frozen<set<int>>>>, m map<text, frozen<map<int, tuple<int, text>>>>)
CREATE TABLE t (a int PRIMARY KEY, u address, v frozen<ks.address>, w "Address", x list<frozen<"A">>)
CREATE TABLE t (a int PRIMARY KEY, v vector<float, 3>, w vector<vector<int, 2>, 4>)
CREATE TABLE t (a int PRIMARY KEY, b 'org.apache.cassandra.db.marshal.Int32Type')
CREATE TABLE t (a int PRIMARY KEY, b tuple<int, text, frozen<list<int>>>)
CREATE TABLE t (key text PRIMARY KEY, type text, values list<text>, timestamp timestamp, "order" int)
CREATE TABLE t (k int PRIMARY KEY, list list<int>, map map<int, int>, tuple tuple<int>, frozen frozen<list<int>>)
CREATE TABLE t (a int PRIMARY KEY, b text MASKED WITH DEFAULT)
CREATE TABLE t (a int MASKED WITH mask_null() PRIMARY KEY, b text MASKED WITH mask_inner(1, null), c text static MASKED WITH mask_replace('x'))
CREATE TABLE t (a int PRIMARY KEY, b text MASKED WITH ks.my_mask(1, ?))
CREATE TABLE t (a int, b int, PRIMARY KEY (a, b)) WITH CLUSTERING ORDER BY (b DESC)
CREATE TABLE t (a int, b int, c int, PRIMARY KEY (a, b, c)) WITH CLUSTERING ORDER BY (b DESC, c ASC) AND comment = 'x'
CREATE TABLE t (a int PRIMARY KEY) WITH COMPACT STORAGE
CREATE TABLE t (a int PRIMARY KEY) WITH ID = '5a1c395e-b41f-11e5-9f22-ba0be0483c18'
CREATE TABLE t (a int PRIMARY KEY) WITH id = 5a1c395e-b41f-11e5-9f22-ba0be0483c18 AND comment = ''
CREATE TABLE t (a int PRIMARY KEY) WITH additional_write_policy = '99p' AND allow_auto_snapshot = true AND bloom_filter_fp_chance = 0.01
CREATE TABLE t (a int PRIMARY KEY) WITH caching = {'keys': 'ALL', 'rows_per_partition': 'NONE'} AND cdc = false
CREATE TABLE t (a int PRIMARY KEY) WITH compaction = {'class': 'org.apache.cassandra.db.compaction.SizeTieredCompactionStrategy', 'max_threshold': '32', 'min_threshold': 4}
CREATE TABLE t (a int PRIMARY KEY) WITH compression = {'chunk_length_in_kb': '16', 'class': 'org.apache.cassandra.io.compress.LZ4Compressor'} AND memtable = 'default'
CREATE TABLE t (a int PRIMARY KEY) WITH crc_check_chance = 1.0 AND default_time_to_live = 0 AND extensions = {'a': 0xff} AND gc_grace_seconds = 864000
CREATE TABLE t (a int PRIMARY KEY) WITH incremental_backups = true AND max_index_interval = 2048 AND memtable_flush_period_in_ms = 0 AND min_index_interval = 128
CREATE TABLE t (a int PRIMARY KEY) WITH read_repair = 'BLOCKING' AND speculative_retry = '99p' AND "Custom" = 1
CREATE TABLE t (a int PRIMARY KEY) WITH compression = {} AND caching = all AND clustering = 1
ALTER TABLE t ADD a int
ALTER TABLE ks.t ADD a int static
ALTER TABLE t ADD (a int, b text, c list<int> static)
ALTER TABLE IF EXISTS t ADD IF NOT EXISTS a int
ALTER TABLE IF EXISTS t ADD IF NOT EXISTS (a int, b int)
ALTER TABLE t ADD a int MASKED WITH DEFAULT
ALTER TABLE t DROP a
ALTER TABLE t DROP (a, b)
ALTER TABLE IF EXISTS t DROP IF EXISTS a
ALTER TABLE t DROP IF EXISTS (a, b) USING TIMESTAMP 1234567890
ALTER TABLE t DROP a USING TIMESTAMP -5
ALTER TABLE t DROP COMPACT STORAGE
ALTER TABLE t DROP compact
ALTER TABLE t RENAME a TO b
ALTER TABLE t RENAME IF EXISTS a TO b AND c TO d
ALTER TABLE t ALTER a TYPE blob
ALTER TABLE t ALTER a MASKED WITH mask_inner(1, 2)
ALTER TABLE t ALTER IF EXISTS a MASKED WITH DEFAULT
ALTER TABLE t ALTER a DROP MASKED
ALTER TABLE IF EXISTS t ALTER IF EXISTS a DROP MASKED
ALTER TABLE t WITH comment = 'x'
ALTER TABLE t WITH comment = 'x' AND gc_grace_seconds = 10 AND compaction = {'class': 'LeveledCompactionStrategy'}
DROP TABLE t
DROP TABLE IF EXISTS ks.t
DROP COLUMNFAMILY t
CREATE MATERIALIZED VIEW v AS SELECT * FROM t WHERE a IS NOT NULL AND b IS NOT NULL PRIMARY KEY (b, a)
CREATE MATERIALIZED VIEW IF NOT EXISTS ks.v AS SELECT a, b FROM ks.t WHERE a IS NOT NULL AND b > 5 PRIMARY KEY ((b, a), c) WITH CLUSTERING ORDER BY (c DESC) AND comment = 'v'
CREATE MATERIALIZED VIEW v AS SELECT a AS b FROM t PRIMARY KEY (a)
ALTER MATERIALIZED VIEW v WITH comment = 'x'
ALTER MATERIALIZED VIEW IF EXISTS ks.v WITH compaction = {'class': 'x'} AND gc_grace_seconds = 0
DROP MATERIALIZED VIEW v
DROP MATERIALIZED VIEW IF EXISTS ks.v

# Cassandra 6
CREATE TABLE t (k int CHECK k > -1 AND k != 5 PRIMARY KEY, v text NOT NULL MASKED WITH DEFAULT CHECK JSON AND LENGTH() < 9)
CREATE TABLE t (check int PRIMARY KEY, comment text STATIC CHECK NOT NULL AND REGEXP() = 'a+', security int CHECK security < ?)
ALTER TABLE t ADD (a int CHECK a > 0, b text CHECK f('x', 1))
ALTER TABLE t ALTER IF EXISTS check CHECK check <= 1.5
ALTER TABLE t ALTER v DROP CHECK
CREATE TABLE IF NOT EXISTS ks.u LIKE other.t
CREATE TABLE like LIKE like WITH INDEXES AND comment = 'x' AND COMMENTS AND SECURITY LABELS AND indexes = 1
COMMENT ON KEYSPACE ks IS 'it''s'
COMMENT ON TABLE ks.t IS NULL
COMMENT ON COLUMN t.column IS $$x$$
COMMENT ON TYPE ks.address IS ''
SECURITY LABEL ON FIELD ks.address."Zip" IS 'x'
SECURITY LABEL FOR provider ON COLUMN ks.t.v IS NULL
