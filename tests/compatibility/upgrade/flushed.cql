-- The schema, the roles, and the rows that the backup flushes to SSTables.
CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 2};
USE k;
CREATE TYPE address (street text, zip int);

CREATE TABLE types (
    id int PRIMARY KEY, a ascii, bi bigint, bl blob, bo boolean, da date, de decimal, do double,
    du duration, fl float, ip inet, sm smallint, te text, ti time, ts timestamp, tu timeuuid,
    ty tinyint, uu uuid, va varint, li list<int>, se set<text>, ma map<text, int>,
    tp tuple<int, text>, ud address, fu frozen<address>, fm frozen<map<int, list<text>>>,
    ve vector<float, 2>, dropped int
);
INSERT INTO types JSON '{"id": 1, "a": "ascii", "bi": -9000000000, "bl": "0x00ff", "bo": true,
    "da": "2001-02-03", "de": "1.50", "do": 0.25, "du": "1mo2d3ns", "fl": 1.5, "ip": "::1",
    "sm": -300, "te": "héllo", "ti": "01:02:03.000000004", "ts": "2001-02-03T04:05:06.007Z",
    "tu": "50554d6e-29bb-11e5-b345-feff819cdc9f", "ty": -3,
    "uu": "123e4567-e89b-42d3-a456-426614174000", "va": "123456789012345678901234567890",
    "li": [3, 1, 2], "se": ["b", "a"], "ma": {"x": 1, "y": 2}, "tp": [1, "t"],
    "ud": {"street": "Main", "zip": 1}, "fu": {"street": "High"}, "fm": {"1": ["z"]},
    "ve": [0.5, 2], "dropped": 1}';
ALTER TABLE types DROP dropped;

-- Every type that can be part of a key has its own byte-comparable form.
CREATE TABLE clustering (
    p int, q text, a ascii, bi bigint, bl blob, bo boolean, da date, de decimal, do double, fl float,
    ip inet, sm smallint, ti time, ts timestamp, tu timeuuid, ty tinyint, uu uuid, va varint,
    tp frozen<tuple<int, text>>, li frozen<list<int>>, fu frozen<address>, v int,
    PRIMARY KEY ((p, q), a, bi, bl, bo, da, de, do, fl, ip, sm, ti, ts, tu, ty, uu, va, tp, li, fu)
) WITH CLUSTERING ORDER BY (a DESC);
INSERT INTO clustering JSON '{"p": 1, "q": "q", "a": "a", "bi": -1, "bl": "0x00ff", "bo": true,
    "da": "2001-02-03", "de": "-1.50", "do": -0.25, "fl": 1.5, "ip": "10.0.0.1", "sm": -300,
    "ti": "01:02:03", "ts": "2001-02-03T04:05:06Z", "tu": "50554d6e-29bb-11e5-b345-feff819cdc9f",
    "ty": -3, "uu": "123e4567-e89b-42d3-a456-426614174000", "va": "-1234567890123456789012",
    "tp": [1, "t"], "li": [2, 1], "fu": {"street": "High", "zip": 2}, "v": 1}';
INSERT INTO clustering JSON '{"p": 1, "q": "q", "a": "b", "bi": 1, "bl": "0x", "bo": false,
    "da": "1901-02-03", "de": "1E+3", "do": 4, "fl": -1.5, "ip": "::1", "sm": 300,
    "ti": "23:00:00", "ts": "1901-02-03T04:05:06Z", "tu": "50554d6e-29bb-11e5-b345-feff819cdc9f",
    "ty": 3, "uu": "50554d6e-29bb-11e5-b345-feff819cdc9f", "va": "7", "tp": [null, "t"], "li": [],
    "fu": {"zip": 2}, "v": 2}';

CREATE TABLE deletions (p int, c int, s text STATIC, v text, m map<int, int>, PRIMARY KEY (p, c))
    WITH compaction = {'class': 'LeveledCompactionStrategy'};
INSERT INTO deletions (p, c, s, v, m) VALUES (1, 1, 'static', 'kept', {1: 1, 2: 2});
INSERT INTO deletions (p, c, v) VALUES (1, 2, 'deleted row');
INSERT INTO deletions (p, c, v) VALUES (1, 3, 'deleted cell');
INSERT INTO deletions (p, c, v) VALUES (1, 4, 'deleted range');
INSERT INTO deletions (p, c, v) VALUES (2, 1, 'deleted partition');
INSERT INTO deletions (p, c, v) VALUES (3, 1, 'kept');
-- The commit log has older writes for these tombstones to shadow.
DELETE FROM deletions WHERE p = 3 AND c = 2;
DELETE FROM deletions WHERE p = 3 AND c > 5;
DELETE FROM deletions WHERE p = 4;

CREATE TABLE counters (id int PRIMARY KEY, n counter);
UPDATE counters SET n = n + 40 WHERE id = 1;
UPDATE counters SET n = n + 1 WHERE id = 2;

CREATE TABLE transactions (id int PRIMARY KEY, v int);
INSERT INTO transactions (id, v) VALUES (1, 1) IF NOT EXISTS;

CREATE TABLE zstd (id int PRIMARY KEY, v text) WITH compression = {'class': 'ZstdCompressor'};
CREATE TABLE deflate (id int PRIMARY KEY, v text) WITH compression = {'class': 'DeflateCompressor'};
CREATE TABLE snappy (id int PRIMARY KEY, v text) WITH compression = {'class': 'SnappyCompressor'};
INSERT INTO zstd (id, v) VALUES (1, 'abababababababababababababababababababababababababababababababab');
INSERT INTO deflate (id, v) VALUES (1, 'abababababababababababababababababababababababababababababababab');
INSERT INTO snappy (id, v) VALUES (1, 'abababababababababababababababababababababababababababababababab');

CREATE TABLE indexed (id int PRIMARY KEY, name text, price int, tags set<text>, embedding vector<float, 2>);
CREATE INDEX ON indexed (name);
CREATE INDEX ON indexed (price) USING 'sai';
CREATE INDEX ON indexed (tags) USING 'sai';
CREATE INDEX ON indexed (embedding) USING 'sai';
INSERT INTO indexed (id, name, price, tags, embedding) VALUES (1, 'a', 10, {'x'}, [1, 0.1]);
INSERT INTO indexed (id, name, price, tags, embedding) VALUES (2, 'b', 20, {'y'}, [0, 1]);
INSERT INTO indexed (id, name, price, tags, embedding) VALUES (3, 'c', 30, {'x', 'y'}, [-1, 0]);

CREATE TABLE masked (id int PRIMARY KEY, v text MASKED WITH mask_inner(1, 1));
INSERT INTO masked (id, v) VALUES (1, 'secret');
CREATE ROLE readers;
CREATE ROLE app WITH PASSWORD = 'app-password' AND LOGIN = true;
GRANT SELECT ON masked TO readers;
GRANT readers TO app;

-- Hints and logged batches expire after gc_grace_seconds.
CREATE TABLE missed (id int PRIMARY KEY, v text) WITH gc_grace_seconds = 2147483647;
CREATE TABLE captured (id int PRIMARY KEY, v text) WITH cdc = {'enabled': true, 'ttl': 630720000};
INSERT INTO captured (id, v) VALUES (1, 'published');

CREATE TABLE checked (
    id int CHECK id > 0 PRIMARY KEY,
    v text NOT NULL CHECK JSON AND LENGTH() < 9 AND OCTET_LENGTH() >= 1 AND REGEXP() != '0+'
);
INSERT INTO checked (id, v) VALUES (1, '[]');
COMMENT ON KEYSPACE k IS 'a keyspace';
COMMENT ON FIELD address.zip IS 'a field';
SECURITY LABEL ON COLUMN checked.v IS 'a column';

CREATE TABLE unpurged (id int, c int, v int, PRIMARY KEY (id, c))
WITH tombstone_gc = {'mode': 'disabled'}
 AND per_partition_rate_limit = {'max_reads_per_second': 1000, 'max_writes_per_second': 2000};
CREATE INDEX ON unpurged ((id), v);
INSERT INTO unpurged (id, c, v) VALUES (1, 1, 1);
CREATE TABLE purged (id int PRIMARY KEY) WITH tombstone_gc = {'mode': 'immediate'};
INSERT INTO purged (id) VALUES (1);
CREATE TABLE nanoseconds (id int PRIMARY KEY) WITH allow_future_timestamps = true;
INSERT INTO nanoseconds (id) VALUES (1);

CREATE SERVICE LEVEL olap WITH timeout = 30s AND workload_type = 'batch' AND shares = 100;
ATTACH SERVICE LEVEL olap TO readers;

CREATE TABLE viewed (id int PRIMARY KEY, name text, price int);
CREATE MATERIALIZED VIEW filtered AS SELECT id, name FROM viewed
    WHERE name IS NOT NULL AND price > 10 PRIMARY KEY (name, id);
INSERT INTO viewed (id, name, price) VALUES (1, 'matches', 20);
INSERT INTO viewed (id, name, price) VALUES (2, 'matches later', 5);
INSERT INTO viewed (id, name, price) VALUES (3, 'never matches', 5);

CREATE TABLE texts (id int PRIMARY KEY, about text, price int, embedding vector<float, 2>);
CREATE CUSTOM INDEX ON texts (about) USING 'fulltext_index' WITH OPTIONS = {'analyzer': 'english'};
CREATE INDEX ON texts (price) USING 'sai';
CREATE INDEX ON texts (embedding) USING 'sai';
CREATE MATERIALIZED VIEW either AS SELECT id, about FROM texts
    WHERE about IS NOT NULL AND (price IS NULL OR price > 10 AND price < 30) PRIMARY KEY (about, id);
INSERT INTO texts (id, about, price, embedding) VALUES (1, 'A kettle that boils water', 35, [1, 0]);
INSERT INTO texts (id, about, price, embedding) VALUES (2, 'A teapot for boiling water', 20, [1, 1]);
INSERT INTO texts (id, about) VALUES (3, 'A lamp');

-- `record` adds a value that is stored apart from its row. Only one partition has a header.
CREATE TABLE documents (p int, c int, s int STATIC, title text, body text, PRIMARY KEY (p, c));
INSERT INTO documents (p, c, s, title) VALUES (1, 1, 1, 'with a static row');
INSERT INTO documents (p, c, title) VALUES (2, 1, 'large');

CREATE TABLE accounts (id int PRIMARY KEY, balance int) WITH transactional_mode = 'full';
BEGIN TRANSACTION
    INSERT INTO accounts (id, balance) VALUES (1, 100)
    INSERT INTO accounts (id, balance) VALUES (2, 0)
COMMIT TRANSACTION;
CREATE TABLE transfers (id int PRIMARY KEY, balance int, audited boolean) WITH transactional_mode = 'full';

CREATE TABLE compact (p text, a text, b text, v int, PRIMARY KEY (p, a, b)) WITH COMPACT STORAGE;
INSERT INTO compact (p, a, b, v) VALUES ('p', 'a', 'b', 1);
INSERT INTO compact (p, a, v) VALUES ('p', 'a', 2);
CREATE TABLE compact_static (p text PRIMARY KEY, v int) WITH COMPACT STORAGE;
INSERT INTO compact_static (p, v) VALUES ('p', 1);

-- `record` fills this table, and compacts it into column blocks.
CREATE TABLE readings (
    sensor int, at timestamp, celsius double, count bigint, state text, note text,
    PRIMARY KEY (sensor, at)
);
