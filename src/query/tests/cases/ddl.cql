CREATE KEYSPACE ks WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}
!! Cannot add existing keyspace "ks"
CREATE KEYSPACE IF NOT EXISTS ks WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}
CREATE KEYSPACE k2 WITH replication = {'class': 'SimpleStrategy'}
!! SimpleStrategy requires a replication_factor strategy option.
CREATE KEYSPACE k2 WITH replication = {'class': 'Nope', 'replication_factor': 1}
!! Unable to find replication strategy class 'org.apache.cassandra.locator.Nope'
CREATE KEYSPACE k2 WITH replication = {'replication_factor': 1}
!! Missing replication strategy class
CREATE KEYSPACE k2 WITH durable_writes = true
!! Missing mandatory option 'replication'
CREATE KEYSPACE k2 WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 'x'}
!! Replication factor must be numeric; found x
CREATE KEYSPACE k2 WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1, 'dc': 3}
!! Unrecognized strategy option {dc} passed to SimpleStrategy for keyspace k2
CREATE KEYSPACE k2 WITH replication = {'class': 'NetworkTopologyStrategy', 'nowhere': 1}
!! Unrecognized strategy option {nowhere} passed to NetworkTopologyStrategy for keyspace k2: the data centers of this cluster are datacenter1
CREATE KEYSPACE k2 WITH replication = {'class': 'LocalStrategy'}
!! Unable to use given strategy class: LocalStrategy is reserved for internal use.
CREATE KEYSPACE k2 WITH foo = 1
!! Unknown property 'foo'
CREATE KEYSPACE k2 WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 3} AND durable_writes = false
## Your replication factor 3 for keyspace k2 is higher than the number of nodes 1 for datacenter datacenter1
SELECT durable_writes, replication FROM system_schema.keyspaces WHERE keyspace_name = 'k2'
=> false | {'class': 'org.apache.cassandra.locator.NetworkTopologyStrategy', 'datacenter1': '3'}
ALTER KEYSPACE k2 WITH durable_writes = true
SELECT durable_writes FROM system_schema.keyspaces WHERE keyspace_name = 'k2'
=> true
ALTER KEYSPACE nope WITH durable_writes = true
!! Keyspace 'nope' doesn't exist
ALTER KEYSPACE IF EXISTS nope WITH durable_writes = true
ALTER KEYSPACE system WITH durable_writes = true
!! System keyspace 'system' is not user-modifiable
DROP KEYSPACE k2
DROP KEYSPACE k2
!! Keyspace 'k2' doesn't exist
DROP KEYSPACE IF EXISTS k2
-- tables
CREATE TABLE t (k int PRIMARY KEY, v text)
CREATE TABLE t (k int PRIMARY KEY)
!! Cannot add already existing table "t" to keyspace "ks"
CREATE TABLE IF NOT EXISTS t (k int PRIMARY KEY)
CREATE TABLE nope.t (k int PRIMARY KEY)
!! Keyspace 'nope' doesn't exist
CREATE TABLE x (k int, v int)
!! No PRIMARY KEY specifed for table 'x' (exactly one required)
CREATE TABLE x (k int PRIMARY KEY, v int PRIMARY KEY)
!! Multiple PRIMARY KEY specified for table 'x' (exactly one required)
CREATE TABLE x (k int PRIMARY KEY, k text)
!! Duplicate column 'k' declaration for table 'x'
CREATE TABLE x (k int, PRIMARY KEY (k, c))
!! Unknown column 'c' referenced in PRIMARY KEY for table 'x'
CREATE TABLE x (k int, PRIMARY KEY (k, k))
!! Duplicate column 'k' in PRIMARY KEY clause for table 'x'
CREATE TABLE x (k list<int> PRIMARY KEY)
!! Invalid non-frozen collection type list<int> for PRIMARY KEY column 'k'
CREATE TABLE x (k duration PRIMARY KEY)
!! duration type is not supported for PRIMARY KEY column 'k'
CREATE TABLE x (k int PRIMARY KEY, s int static)
!! Static columns are only useful (and thus allowed) if the table has at least one clustering column
CREATE TABLE x (k int, c int, s int static, PRIMARY KEY (k, s))
!! Static column 's' cannot be part of the PRIMARY KEY
CREATE TABLE x (k int, c int, d int, PRIMARY KEY (k, c, d)) WITH CLUSTERING ORDER BY (d DESC)
!! Missing CLUSTERING ORDER for column c
CREATE TABLE x (k int, c int, d int, PRIMARY KEY (k, c, d)) WITH CLUSTERING ORDER BY (d DESC, c ASC)
!! The order of columns in the CLUSTERING ORDER directive must match that of the clustering columns (c must appear before d)
CREATE TABLE x (k int, c int, PRIMARY KEY (k, c)) WITH CLUSTERING ORDER BY (c DESC, k ASC)
!! Only clustering columns can be defined in CLUSTERING ORDER directive
CREATE TABLE x (k int PRIMARY KEY, v list<list<int>>)
!! Non-frozen collections are not allowed inside collections: list<list<int>>
CREATE TABLE x (k int PRIMARY KEY, v set<duration>)
!! Durations are not allowed inside sets: set<duration>
CREATE TABLE x (k int PRIMARY KEY, v map<duration, int>)
!! Durations are not allowed as map keys: map<duration, int>
CREATE TABLE x (k int PRIMARY KEY, v list<counter>)
!! Counters are not allowed inside collections: list<counter>
CREATE TABLE x (k int PRIMARY KEY, v nope)
!! Unknown type ks.nope
CREATE TABLE x (k int PRIMARY KEY, v other.nope)
!! Statement on keyspace ks cannot refer to a user type in keyspace other; user types can only be used in the keyspace they are defined in
CREATE TABLE x (k int PRIMARY KEY) WITH COMPACT STORAGE
!! Guardrail compact_tables violated: Creation of new COMPACT STORAGE tables is not allowed
CREATE TABLE x (k int PRIMARY KEY) WITH nope = 1
!! Unknown property 'nope'
CREATE TABLE x (k int PRIMARY KEY) WITH gc_grace_seconds = -1
!! gc_grace_seconds must be greater than or equal to 0 (got -1)
CREATE TABLE x (k int PRIMARY KEY) WITH compaction = {'class': 'Nope'}
!! Unable to find compaction strategy class 'org.apache.cassandra.db.compaction.Nope'
CREATE TABLE x (k int PRIMARY KEY) WITH compression = {'class': 'Nope'}
!! Could not create Compression for type org.apache.cassandra.io.compress.Nope
CREATE TABLE x (k int PRIMARY KEY) WITH compression = {'class': 'LZ4Compressor', 'chunk_length_in_kb': 3}
!! chunk_length_in_kb must be a power of 2
CREATE TABLE x (k int PRIMARY KEY) WITH caching = {'keys': 'SOME'}
!! Invalid value 'SOME' for caching sub-option 'keys': only 'ALL' and 'NONE' are allowed
CREATE TABLE x (k int PRIMARY KEY) WITH speculative_retry = 'soon'
!! Specified Speculative Retry Policy [soon] is not supported
CREATE TABLE o (k int PRIMARY KEY) WITH comment = 'hello' AND gc_grace_seconds = 60 AND cdc = true AND compaction = {'class': 'LeveledCompactionStrategy'} AND compression = {'enabled': false}
## These table options are kept but have no effect in this version of Helenus: cdc
SELECT comment, gc_grace_seconds, bloom_filter_fp_chance, compaction, compression FROM system_schema.tables WHERE keyspace_name = 'ks' AND table_name = 'o'
=> 'hello' | 60 | 0.1 | {'class': 'org.apache.cassandra.db.compaction.LeveledCompactionStrategy', 'max_threshold': '32', 'min_threshold': '4'} | {'enabled': 'false'}
ALTER TABLE o WITH comment = 'bye'
SELECT comment, gc_grace_seconds FROM system_schema.tables WHERE keyspace_name = 'ks' AND table_name = 'o'
=> 'bye' | 60
-- columns
INSERT INTO t (k, v) VALUES (1, 'one')
ALTER TABLE t ADD n int
ALTER TABLE t ADD n int
!! Column with name 'n' already exists
ALTER TABLE t ADD IF NOT EXISTS n int
ALTER TABLE t ADD (x int, y text)
UPDATE t SET n = 5 WHERE k = 1
SELECT * FROM t
=> 1 | 5 | 'one' | null | null
ALTER TABLE t DROP v
SELECT * FROM t
=> 1 | 5 | null | null
ALTER TABLE t ADD v text
SELECT v, n FROM t
=> null | 5
ALTER TABLE t DROP nope
!! Column nope was not found in table 'ks.t'
ALTER TABLE t DROP IF EXISTS nope
ALTER TABLE t DROP k
!! Cannot drop PRIMARY KEY column k
ALTER TABLE t DROP v
ALTER TABLE t ADD v list<int>
!! Cannot re-add previously dropped column 'v' of type list<int>, incompatible with previous type text
ALTER TABLE t ALTER n TYPE text
!! Altering column types is no longer supported
ALTER TABLE t RENAME k TO key
SELECT key, n FROM t
=> 1 | 5
ALTER TABLE t RENAME n TO m
!! Cannot rename non PRIMARY KEY column n
ALTER TABLE t RENAME key TO n
!! Cannot rename column key to n in table 'ks.t'; another column with that name already exists
ALTER TABLE t ADD s int static
!! Static columns are only useful (and thus allowed) if the table has at least one clustering column
ALTER TABLE t ADD c counter
!! ks.t: Cannot have a counter column ("c") in a non counter table
ALTER TABLE nope ADD c int
!! Table 'ks.nope' doesn't exist
ALTER TABLE IF EXISTS nope ADD c int
ALTER TABLE t WITH id = 00000000-0000-0000-0000-000000000000
!! Cannot alter table id.
DROP TABLE t
DROP TABLE t
!! Table 'ks.t' doesn't exist
DROP TABLE IF EXISTS t
CREATE TABLE t (k int PRIMARY KEY, v text)
SELECT * FROM t
=>
-- types
CREATE TYPE a (x int, y text)
CREATE TYPE a (x int)
!! A user type with name 'a' already exists
CREATE TYPE IF NOT EXISTS a (x int)
CREATE TYPE b (x int, x text)
!! Duplicate field name 'x' in type 'b'
CREATE TYPE b (c counter)
!! A user type cannot contain counters
CREATE TYPE b (a a)
!! A user type cannot contain non-frozen UDTs
CREATE TYPE b (a frozen<a>, l list<int>)
CREATE TABLE u (k int PRIMARY KEY, a a, b frozen<b>)
CREATE TABLE w (k int PRIMARY KEY, b b)
!! Non-frozen UDTs with nested non-frozen collections are not supported
INSERT INTO u (k, a, b) VALUES (1, {x: 1, y: 'y'}, {a: {x: 2}})
ALTER TYPE a ADD z int
SELECT a, b FROM u
=> {x: 1, y: 'y', z: null} | {a: {x: 2, y: null, z: null}, l: null}
ALTER TYPE a ADD z int
!! Cannot add field z to type ks.a: a field with name z already exists
ALTER TYPE a RENAME x TO xx
SELECT a.xx FROM u
=> 1
ALTER TYPE a RENAME q TO p
!! Unkown field q in user type ks.a
ALTER TYPE a ALTER y TYPE int
!! Altering field types is no longer supported
ALTER TYPE a ADD r frozen<b>
!! Cannot add new field r of type frozen<b> to user type ks.a as it would create a circular reference
ALTER TYPE nope ADD z int
!! Type ks.nope doesn't exist
DROP TYPE a
!! Cannot drop user type 'ks.a' as it is still used by user types b
DROP TYPE b
!! Cannot drop user type 'ks.b' as it is still used by tables u
DROP TYPE nope
!! Type 'ks.nope' doesn't exist
ALTER TABLE u DROP a
!! Cannot drop non-frozen column a of user type a
DROP TABLE u
DROP TYPE b
DROP TYPE a
CREATE TYPE key (x int)
CREATE TABLE kt (k frozen<key> PRIMARY KEY, v int)
ALTER TYPE key ADD y int
!! Cannot add new field y of type int to user type ks.key as the type is being used in partition key by the following tables: ks.kt
-- what is off
CREATE FUNCTION f (x int) CALLED ON NULL INPUT RETURNS int LANGUAGE java AS 'return x;'
!! User-defined functions are disabled in cassandra.yaml - set user_defined_functions_enabled=true to enable
CREATE MATERIALIZED VIEW mv AS SELECT * FROM t WHERE k IS NOT NULL PRIMARY KEY (k)
!! Materialized views are disabled. Enable in cassandra.yaml to use.
CREATE INDEX ON t (v)
!! Guardrail secondary_indexes violated: User creation of secondary indexes is not allowed
DROP INDEX nope
!! Index 'ks.nope' doesn't exist
CREATE ROLE r
!! You have to be logged in and not anonymous to perform this request
CREATE TABLE m (k int PRIMARY KEY, v text MASKED WITH DEFAULT)
!! Cannot mask columns because dynamic data masking is not enabled. You can enable it with the dynamic_data_masking_enabled property on cassandra.yaml
-- a duration, which has no order, does not get into a key by its type either
CREATE TYPE ordered (a int)
CREATE TABLE by_ordered (k int, c frozen<ordered>, PRIMARY KEY (k, c))
ALTER TYPE ordered ADD d duration
!! Cannot add new field d of type duration to user type ks.ordered as the type is being used in clustering key by the following tables: ks.by_ordered
ALTER TYPE ordered ADD d int
