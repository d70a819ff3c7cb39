"""Every extension of Helenus, among similar statements that Cassandra 5.0 accepts. For `STRICT=1`.

A template has a choice in `<a|b>`, and a random part in `@name`.
"""

import re

from dml import marker, step

SETUP = [
    "CREATE TYPE point (x int, at timestamp)",
    "CREATE TABLE t (k int, c int, d int, s int static, v int, n bigint, x text, y text, at timestamp, day date, "
    "l list<int>, e set<int>, m map<int, int>, g frozen<map<int, int>>, times list<timestamp>, p frozen<point>, "
    "PRIMARY KEY (k, c, d))",
    "CREATE TABLE keys (k int, c frozen<list<int>>, d frozen<set<int>>, v int, PRIMARY KEY (k, c, d)) "
    "WITH CLUSTERING ORDER BY (c <ASC|DESC>, d <ASC|DESC>)",
    "CREATE TABLE points (k int, j int, c int, d int, v int, w int, e vector<float, 2>, PRIMARY KEY ((k, j), c, d))",
    "CREATE TABLE b (k int, c int, v int, w int, PRIMARY KEY (k, c))",
    "CREATE TABLE o (k int, c int, gone frozen<point>, PRIMARY KEY (k, c))",
    "ALTER TABLE o DROP gone",
    "CREATE CUSTOM INDEX ON t (y) USING 'org.apache.cassandra.index.sasi.SASIIndex' WITH OPTIONS = {'mode': '<PREFIX|CONTAINS>'}",
    "CREATE INDEX ON points (e) USING 'sai'",
    "CREATE INDEX ON points (v) USING 'sai'",
    "CREATE INDEX ON points (<c|d|j>) USING 'sai'",
    "INSERT INTO points (k, j, c, d, v, w, e) VALUES (1, 1, 1, 1, 1, 1, [1, 2])",
]
WAITS = ["SELECT k FROM t WHERE y = 'a'", "SELECT k FROM points WHERE v = 1 ORDER BY e ANN OF [1, 0] LIMIT 1"]

PARTS = {
    "i": "<0|1|2>",
    "row": "k = @i AND c = @i AND d = @i",
    "relation": "<v = @i|v > @i|v IN (0, 1)|e CONTAINS @i|m[@i] = @i|s = @i|d = @i|(v = @i)|(d) = (@i)|y LIKE 'a%'"
    "|v != @i|v BETWEEN 0 AND @i|v NOT IN (0, 1)|e NOT CONTAINS @i|m NOT CONTAINS KEY @i|m[@i] != @i|g[@i] = @i"
    "|v IS NULL|v IS NOT NULL|(v = @i OR n = @i)|(v = @i AND n = @i)|x LIKE 'a%'|y LIKE '%a'|y LIKE 'a%' AND y LIKE 'ab%'"
    "|(d) > (@i)|(c, d) != (@i, @i)|x : 'a'|BM25(x, 'a') > 0|token(k) BETWEEN 0 AND 9>",
    "tail": "<||||||| BYPASS CACHE| USING TIMEOUT 5s| USING SAMPLE 0.5| USING TIME LIMIT 1s| WITH excluded_indexes = {}>",
    "using": "<|| USING TTL 0| USING TIMEOUT 5s| USING TTL 0 AND TIMEOUT 5s>",
    "atom": "<k|v|n|@i|(int)@i|(v)|-v|- n|-n|abs(v)|m[@i]|l[@i]|v + @i|(v + @i) * 2>",
    "selector": "<@atom|@atom|[@atom]|[k, @i]|{@atom}|(@atom, @atom)|{@atom : @atom}|(map<int, int>){k: v}|CAST(@atom AS text)"
    "|<to_json|max|count|sum|mask_null|abs>(@atom)|to_json([@atom])|collection_count({k: v})|ttl(<v|m[1]|l[1]>)"
    "|<length|octet_length>(x)|<format_bytes|format_time>(v)|<dateOf|unixTimestampOf|to_unix_timestamp>(min_timeuuid(0))"
    "|<approx_count_distinct(v)|approx_percentile(v, 0.5)|scanned_fraction()|bm25(x, 'a')>|floor(<at|day>, 1d)>",
    "time": "<2021-02-03|2021-02-03|2021-2-3|2021-02-3|+2021-02-03|1965-02-03|2021-002-03><|| 04:05|T4:5:6|T04:05:06.789>"
    "<||Z|z|+01|+0100| +01:00|+01:00:05| +01:00:05| UTC| utc| GMT+01| GMT+01:00| PST| pst| Europe/Paris| europe/paris>",
    "json": '<5|5000000000|"5"|"@time"|"@time">',
    "option": "<comment = 'a'|gc_grace_seconds = 9000|cdc = false|caching = {'keys': 'ALL'}|\"COMMENT\" = ''"
    "|compression = {'class': 'LZ4Compressor', 'chunk_length_in_kb': <32|'32'|'32kb'>}"
    "|compression = {'<class|sstable_compression>': '<Zstd|ZstdWithDicts|ZstdDictionary>Compressor'}"
    "|compression = {'class': 'LZ4Compressor', '<chunk_length_kb|crc_check_chance>': 1}"
    "|compaction = {'class': '<Leveled|SizeTiered|Incremental|DateTiered|InMemory|Null>CompactionStrategy'}"
    "|compaction = {'class': 'UnifiedCompactionStrategy', 'parallelize_output_shards': true}|caching = {'enabled': true}"
    "|cdc = {'enabled': false}|tombstone_gc = {'mode': 'repair'}|transactional_mode = 'off'|fast_path = 'keyspace'"
    "|per_partition_rate_limit = {}|<dclocal_|>read_repair_chance = 0.1|paxos_grace_seconds = 9"
    "|tablets = {'min_tablet_count': 1}|synchronous_updates = true>",
    "column": "<int|int|text|empty|int NOT NULL|int CHECK z > 0|text CHECK JSON|text MASKED WITH <DEFAULT|length()>>",
}

STATEMENTS = [
    *["INSERT INTO t (k, c, d, v, n, y, l, m) VALUES (@i, @i, @i, @i, @i, 'ab', [4, 5], {1: 2})@using"] * 2,
    "UPDATE t@using SET <v = v + 1|v = v - 1|v -= 1|l = l - [4]> WHERE @row IF EXISTS",
    "UPDATE t SET <l = [$1]|l = $[1]|e = {abs((int)$1)}|m = {1: $1}|p = {x: $1}> WHERE @row",
    "UPDATE points SET e = [$1, $2] WHERE k = 1 AND j = 1 AND c = 1 AND d = 1",
    *["UPDATE t SET <at = '@time'|times = ['@time']|<at|n> = <1|(int)1|5000000000> + <2|2 + 3>|day = '1965-01-01'> WHERE @row"] * 3,
    "UPDATE t SET <at = from_json('@json')|times = from_json($'[@json]')> WHERE @row",
    """INSERT INTO t JSON '{"k": 1, "c": 1, "d": 1, <"at": @json|"times": [@json]|"p": {"at": @json}>}' DEFAULT UNSET""",
    "DELETE FROM t<|| USING TIMEOUT 5s> WHERE k = @i AND c <= 2|!= 1|NOT IN (1)|BETWEEN 1 AND 2>",
    "BEGIN BATCH@using UPDATE t SET v = 1 WHERE @row; APPLY BATCH",
    *["SELECT k, c, d FROM t WHERE <|k = @i AND >@relation< ALLOW FILTERING| ALLOW FILTERING|>@tail"] * 6,
    "SELECT k FROM t WHERE v = @i OR n = @i ALLOW FILTERING",
    "SELECT k FROM keys WHERE <c|d> CONTAINS 1<|| AND c = [1]| AND c > [1]| AND d CONTAINS 2> ALLOW FILTERING",
    *["SELECT @selector AS a FROM t WHERE k = @i<| ALLOW FILTERING>"] * 6,
    "SELECT <1|(int)1|now()><|| FROM t WHERE k = 9>",
    "SELECT count(*) FROM t GROUP BY <k|k, c|v|c|k, d><|| HAVING count(*) > 1><| ALLOW FILTERING>",
    "SELECT <k, c|k, c|count(*)|DISTINCT k> FROM t<| WHERE k = 1| WHERE k IN (0, 1)> ORDER BY <c|c DESC|v|d|abs(v)>"
    "<| LIMIT 2><| ALLOW FILTERING><|\npage 100>",
    *["SELECT k FROM points<|| WHERE <v = 1|w = 1|v IN (1, 2)|c = 1|d = 1|j = 1|k = 1 AND j = 1|k IN (1, 2) AND j = 1"
      "|k = 1 AND j = 1 AND <c = 1|d = 1|c > 0|c IN (1, 2)|w = 1>>> ORDER BY <e ANN OF [1, 0]|e ANN OF [1, 0]|ANN(e, [1, 0])>"
      " LIMIT 1<| ALLOW FILTERING>"] * 3,
    "SELECT k FROM t ORDER BY BM25(x, 'a') LIMIT 1",
    "EXPLAIN SELECT * FROM t",
    "BEGIN TRANSACTION SELECT * FROM t WHERE @row; COMMIT TRANSACTION",
    "<TRUNCATE b USING TIMEOUT 5s|LIST SUPERUSERS|CREATE SERVICE LEVEL low|LIST ALL SERVICE LEVELS|COMMENT ON TABLE t IS 'a'"
    "|SECURITY LABEL ON TABLE t IS 'a'|CREATE TABLE z LIKE t>",
    *["ALTER TABLE o WITH @option"] * 2,
    "ALTER TABLE <o|t_scylla_cdc_log|IF EXISTS missing> WITH comment = 'a'",
    "ALTER TABLE o <ADD gone frozen<point>|RENAME IF EXISTS missing TO z|ALTER c CHECK c > 0|ALTER c DROP CHECK>",
    "CREATE TABLE z (k int PRIMARY KEY, z @column)<| WITH @option>; DROP TABLE IF EXISTS z",
    "CREATE TABLE IF NOT EXISTS o (k int PRIMARY KEY<|, k int>) WITH @option",
    "CREATE KEYSPACE $ks_2<| WITH durable_writes = true| WITH replication = {'class': <'EverywhereStrategy'"
    "|'SimpleStrategy', 'replication_factor': 1|'NetworkTopologyStrategy', 'datacenter1': <1|['rack1']>>}"
    "<|| AND tablets = {'enabled': false}| AND fast_path = 'simple'>>; DROP KEYSPACE IF EXISTS $ks_2",
    "CREATE <|CUSTOM >INDEX z ON <b (v)|b ((k), v)|t (x)>< USING '<sai|sai|fulltext_index|vector_index>'|>"
    "<|| WITH OPTIONS = {'index_analyzer': 'standard'}| WITH comment = 'a'>; DROP INDEX IF EXISTS z",
    *["CREATE MATERIALIZED VIEW z AS SELECT <*|*|k, c, v|w> FROM b WHERE <k IS NOT NULL AND |k IS NOT NULL AND |><c IS NOT NULL|c > 0|c != 0>"
      " AND v IS NOT NULL<||| AND w = 1| AND w IS NULL| AND (w = 1 OR c = 1)| AND w IS NOT NULL> PRIMARY KEY (v, k, c)"
      "<|| WITH CLUSTERING ORDER BY (<k ASC, c DESC|c DESC>)| WITH @option>; DROP MATERIALIZED VIEW IF EXISTS z"] * 2,
]
# Angle brackets of CQL, which are no choices.
LITERALS = re.compile(r"\b(?:frozen|list|set|map|vector)<[^<>]*(?:<[^<>]*>)?>| > ")


def expand(template, rng):
    hide = lambda match: match[0].replace("<", "\1").replace(">", "\2")
    text = template
    while True:
        text = LITERALS.sub(hide, text)
        text, choices = re.subn(r"<([^<>]*)>", lambda match: rng.choice(match[1].split("|")), text)
        if not choices:
            text, parts = re.subn(r"@([a-z]+)", lambda match: PARTS[match[1]], text)
            if not parts:
                return text.replace("\1", "<").replace("\2", ">")


def generate(rng):
    yield from (step(expand(statement, rng)) for statement in SETUP)
    yield from (step(statement, "retry") for statement in WAITS)
    for _ in range(250):
        text, *options = expand(rng.choice(STATEMENTS), rng).split("\n")
        text = re.sub(r"\$(\d|\[1\]|'[^']*')", lambda match: marker(match[1]), text)
        statement, *drops = re.split(r"; (?=DROP)", text)
        yield step(statement, *options)
        # Cassandra may fail to drop an index whose build is starting [internal-error].
        yield from (step(drop, "retry") for drop in drops)
