"""BEGIN TRANSACTION over several random tables, among ordinary reads and writes.

The tables draw their columns from one pool of types, so that a reference to one column fits others.
A name in brackets in a comment refers to an entry in docs/reference/differences.md. Cassandra 6.0-alpha2
never finishes a transaction that throws while it is applied, so those are not generated either.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from dml import COLLECTIONS, FIELDS, INEQUALITIES, INT, NUMBERS, Type, Values, Workload, marker, names, step

TABLE_COUNT = 3
STEP_COUNT = 1000
OPERATORS = ("=", "=", "!=", "!=", *INEQUALITIES)
REFERENCE = re.compile(r"\br\d\.")
LEVELS = ("QUORUM", "QUORUM", "ALL", "SERIAL")
# Each pair is a regular expression and its replacement, which usually makes a transaction invalid.
MISTAKES = [
    (r"LET r1 ", "LET r0 "),
    (r"\br0\.", "missing."),
    (r"\br0\.\w+", "r0.missing"),
    (r"SELECT r0\.\w+(?=[,;])", "SELECT r0"),
    (r" LIMIT 1\)", ")"),
    (r" LIMIT 1\)", " LIMIT 2)"),
    (r"\bt\d\b", "plain"),
    (r"\bt\d\b", "missing"),
    (r"\bk0 = ", "k0 > "),
    (r"(UPDATE t\d) ", r"\1 USING TIMESTAMP 1 "),
    (r"(INSERT INTO t[^;]*);", r"\1 IF NOT EXISTS;"),
    (r"((UPDATE|DELETE) [^;]*);", r"\1 IF EXISTS;"),
    (r"; COMMIT", ";; COMMIT"),
    (r" END IF", ""),
    (r" THEN", ""),
]


@dataclass
class Reference:
    text: str
    type: Type
    domain: list = None
    # The collection or UDT that the reference selects a part of.
    parent: Type = None


class Table(Workload):
    counter_rate, timestamped_rate = 0, 0

    def __init__(self, rng, number, key_types, cell_types):
        self.name, self.number = f"t{number}", number
        self.key_types, self.cell_types = key_types, cell_types
        super().__init__(rng)
        # No conditional updates beside static columns [transaction-unread-row].
        self.transaction_rate = 0 if self.statics else 0.5
        # Cassandra scans a table slowly in the mode `full`.
        self.mode = "full" if self.chance(0.2) else "mixed_reads"

    def frozen_type(self, nested=0):
        return self.pick(self.key_types)

    def cell_type(self):
        return self.pick(self.cell_types)

    def columns(self, prefix, count, make_type):
        if prefix in "kc":
            columns = super().columns(prefix, min(count, 2), make_type)
            for column in columns:
                column.domain = [value for value in column.domain if value != "''"][:3] or ["'a'"]
            return columns
        # Names differ between tables [transaction-overlap].
        columns = super().columns(prefix, count + 2 * (prefix == "v"), make_type)
        for position, column in enumerate(columns):
            column.name = f"{prefix}{self.number}{position}"
        return columns

    def term(self, ty, domain=None, edge_rate=0.01, unset=True):
        return super().term(ty, domain, 0, unset)

    def slice(self, columns, edge_rate):
        # Cassandra fails on a transaction that reads an empty slice [internal-error].
        return super().slice(columns, edge_rate)[: 2 if self.chance(0.2) else 1]

    def in_values(self, ty, domain=None, edge_rate=0):
        # No empty list [transaction-validation], and no duplicates [internal-error].
        values = self.sample(sorted(set(domain or [self.literal(ty)])), 1, 3)
        if self.prepared and self.chance(0.4):
            return marker(f"[{', '.join(values)}]")
        return "(" + ", ".join(self.constant(value, 0) for value in values) + ")"

    def clustering_range(self, *arguments):
        while True:
            relations = super().clustering_range(*arguments)
            if not re.search(r"IN (\(\)|‹\[\]›)", " ".join(relations)):  # [transaction-validation]
                return relations

    def using(self, timestamp, ttl):
        return ""  # [transactional-timestamp] [transaction-ttl]

    def assignment(self, column, may_read, conditional):
        return super().assignment(column, may_read and column in self.regulars, conditional)  # [transaction-unread-row]

    def deletion(self, column, may_read):
        return super().deletion(column, may_read and column in self.regulars)

    def rename(self, statement):
        return re.sub(r"\b(TABLE|INTO|UPDATE|FROM) t\b", rf"\1 {self.name}", statement)

    def create_table(self):
        # No default TTL [transaction-ttl].
        return re.sub(r"default_time_to_live = \d+", f"transactional_mode = '{self.mode}'", self.rename(list(self.create())[1]))

    def pick_key(self):
        """Returns the literals of a primary key, by column name."""
        if self.chance(0.5):
            self.pick_hot_row()
        return dict(self.row)

    def key_relations(self, key, columns):
        return [f"{c.name} = {self.constant(key[c.name], 0.001)}" for c in columns]

    def contents(self):
        return f"SELECT * FROM {self.name}"


class Transaction(Values):
    """One statement. `written` has the cells that its writes so far have touched."""

    def __init__(self, rng, tables):
        self.rng, self.pick = rng, rng.choice
        self.tables = tables
        self.prepared = self.chance(0.5)
        self.rows, self.references = [], []
        self.written = set()
        self.written_tables, self.deleted_tables = [], []
        for table in tables:
            table.prepared = self.prepared

    def let(self):
        table, name = self.pick(self.tables), f"r{len(self.rows)}"
        key = table.pick_key()
        relations = table.key_relations(key, table.partition)
        limit = ""
        if self.chance(0.7):
            relations += table.key_relations(key, table.clustering)
        else:
            limit = " LIMIT " + self.constant("1", 0)
            if self.chance(0.5):
                relations += table.clustering_range(0.2)
        columns = table.partition + table.clustering + table.cells
        selection = "*"
        if self.chance(0.3):
            columns = self.sample(columns, 1, 5)
            selection = names(columns)
        self.rows.append(name)
        for column in columns:
            self.add_references(f"{name}.{column.name}", column)
        return f"LET {name} = (SELECT {selection} FROM {table.name} WHERE {' AND '.join(relations)}{limit});"

    def add_references(self, text, column):
        ty = column.type
        self.references.append(Reference(text, ty, column.domain))
        if column.name[0] in "kc":
            return
        if ty.kind == "udt":
            field = self.rng.randrange(len(FIELDS))
            self.references.append(Reference(f"{text}.{FIELDS[field]}", ty.parts[field], parent=ty))
        elif ty.kind == "list":
            self.references.append(Reference(f"{text}[{self.pick('001')}]", ty.parts[0], parent=ty))
        elif ty.kind in COLLECTIONS and not ty.parts[0].parts:
            self.references.append(Reference(f"{text}[{self.literal(ty.parts[0])}]", ty.parts[-1], parent=ty))

    def readable_references(self):
        """Cassandra throws if it reads an element beyond the end of a list [internal-error]."""
        return [r for r in self.references if not (r.parent and r.parent.kind == "list")]

    def select(self):
        if self.references and self.chance(0.7):
            return "SELECT " + ", ".join(r.text for r in self.sample(self.readable_references(), 1, 6)) + ";"
        table = self.pick(self.tables)
        table.pick_key()
        relations = table.equalities(table.partition, 0.25)
        is_single = " IN " not in " ".join(relations)
        columns = table.partition + table.clustering + table.cells
        selection = self.pick(["*", "*", "JSON *", names(self.sample(columns, 1, 4))])
        suffix = ""
        if self.chance(0.05):
            selection = "DISTINCT " + names(table.partition + table.statics)
        elif self.chance(0.5):
            relations += table.clustering_range(0.25)
        if self.chance(0.1):
            suffix += " PER PARTITION LIMIT " + self.constant(self.pick("12"), 0)
        if is_single and self.chance(0.2):
            suffix += " LIMIT " + self.constant(self.pick("12"), 0)
        if self.chance(0.1):
            relations.append(table.filter(self.pick(table.regulars)))
            suffix += " ALLOW FILTERING"
        return f"SELECT {selection} FROM {table.name} WHERE {' AND '.join(relations)}{suffix};"

    def condition(self):
        null_test = self.pick([" IS NULL", " IS NOT NULL"])
        if self.chance(0.15):
            return self.pick(self.rows) + null_test
        if self.chance(0.25):
            return self.pick(self.readable_references()).text + null_test
        reference = self.pick(self.references)
        # Durations have no order [transaction-validation].
        operator = self.pick(("=", "!=") if "duration" in str(reference.type) else OPERATORS)
        parent = reference.parent
        if parent and parent.kind == "map" and parent.parts[0] != parent.parts[1]:  # [map-element-condition]
            return reference.text + null_test
        if parent and parent.kind == "set":  # [transaction-extensions]
            return reference.text + null_test
        value = self.pick(reference.domain) if reference.domain else self.literal(reference.type)
        if parent and reference.type.kind == "text":
            # The result must be false for an empty element [transaction-empty-element].
            value = self.pick(["'B'", "'a'", "'ab'"])
            return f"{reference.text} {self.pick(['=', '>', '>='])} {self.constant(value, 0)}"
        value = self.constant(value, 0)
        if self.chance(0.15):
            return f"{value} {operator} {reference.text}"
        return f"{reference.text} {operator} {value}"

    def value(self, ty, column=None):
        """Returns a reference or a constant. `column` is set if the value replaces a whole column."""
        if ty.kind in ("tuple", "udt"):
            # Cassandra compares these types by identity, and throws unless the column is the same.
            references = [r for r in self.references if column and r.text.endswith(f".{column.name}")]
        else:
            references = [r for r in self.readable_references() if r.type in (ty, Type(ty.kind, ty.parts))]
        if references and self.chance(0.6):
            return self.pick(references).text
        return self.constant(self.pick(column.domain) if column else self.literal(ty), 0)

    def whole_value(self, column):
        if self.chance(0.08):
            # No UNSET for a list [transaction-unset-list].
            edge_values = ["null"] + ["UNSET"] * (column.type.kind != "list")
            return marker(self.pick(edge_values)) if self.prepared else "null"
        return self.value(column.type, column)

    def assignment(self, column, may_read):
        name, ty = column.name, column.type
        if not ty.multi_cell or self.chance(0.3):
            return f"{name} = {self.whole_value(column)}"
        if ty.kind == "udt":
            forms = [f"{name}.{field} = {self.value(part)}" for field, part in zip(FIELDS, ty.parts)]
        elif ty.kind == "list":
            forms = [f"{name} += {self.value(ty)}", f"{name} = {self.constant(self.literal(ty), 0)} + {name}"]
            if may_read:
                forms.append(f"{name} -= {self.value(ty)}")
            if may_read and self.chance(0.3):
                forms.append(self.element_assignment(name, self.pick("001"), ty.parts[0]))
        else:
            forms = [f"{name} += {self.value(ty)}", f"{name} -= {self.value(Type('set', ty.parts[:1], True))}"]
            if ty.kind == "map":
                forms.append(self.element_assignment(name, self.literal(ty.parts[0]), ty.parts[1]))
        forms = self.sample(forms, 1, 2)
        # An operation with a reference must be the only one on its column [transaction-extensions].
        if any(map(REFERENCE.search, forms)):
            return forms[0]
        return ", ".join(forms)

    def element_assignment(self, name, subscript, ty):
        value = self.value(ty)
        # Cassandra cannot prepare a marker in the subscript if the value is a reference [internal-error].
        if not REFERENCE.search(value):
            subscript = self.constant(subscript, 0)
        return f"{name}[{subscript}] = {value}"

    def claim(self, table, key, columns):
        """Returns the columns that no earlier write has touched in this row [transaction-overlap]."""
        claimed = []
        for column in columns:
            key_columns = table.partition + ([] if column in table.statics else table.clustering)
            cell = (column.name, *(key[c.name] for c in key_columns))
            if cell not in self.written:
                self.written.add(cell)
                claimed.append(column)
        return claimed

    def delete_rows(self):
        table = self.pick(self.tables)
        self.deleted_tables.append(table)
        table.pick_key()
        relations = table.equalities(table.partition, 0.1) + table.clustering_range(0.1)
        return f"DELETE FROM {table.name} WHERE {' AND '.join(relations)};"

    def write(self):
        table = self.pick(self.tables)
        self.written_tables.append(table)
        key = table.pick_key()
        static_only = table.statics and self.chance(0.15)
        columns = self.claim(table, key, self.sample(table.statics if static_only else table.cells, 1, 4))
        static_only = columns and all(c in table.statics for c in columns)
        keys = table.partition + ([] if static_only else table.clustering)
        where = " AND ".join(table.key_relations(key, keys))
        kind = self.pick(["insert"] * 6 + ["update"] * 10 + ["delete"] * 2)
        if kind == "insert" or not columns:
            values = [self.constant(key[c.name], 0.001) for c in keys] + [self.whole_value(c) for c in columns]
            return f"INSERT INTO {table.name} ({names(keys + columns)}) VALUES ({', '.join(values)});"
        # No operation reads a static column [transaction-unread-row] or a deleted row [transaction-order].
        readable = [] if table in self.deleted_tables else table.regulars
        if kind == "update":
            assignments = ", ".join(self.assignment(c, c in readable) for c in columns)
            return f"UPDATE {table.name} SET {assignments} WHERE {where};"
        # No list elements [transaction-list-deletion].
        targets = ", ".join(table.deletion(c, False) for c in columns)
        return f"DELETE {targets} FROM {table.name} WHERE {where};"

    def calculation_steps(self, number: int) -> Iterator[str]:
        """Adds to a number or text, if it exists and cannot overflow [transaction-arithmetic]."""
        table = self.pick(self.tables)
        columns = [c for c in table.regulars if c.type.kind in (*NUMBERS, "text", "ascii")]
        if not columns:
            return
        column = self.pick(columns)
        name = column.name
        where = " AND ".join(table.key_relations(table.pick_key(), table.partition + table.clustering))
        if column.type.kind in NUMBERS:
            condition, sign, value = f"r0.{name} > -50 AND r0.{name} < 50", self.pick("+-"), "2"
        else:
            condition, sign, value = f"r0.{name} IS NOT NULL", "+", self.literal(column.type)
        constant = self.constant(value, 0)
        assignment = self.pick([f"= {name} {sign} {constant}", f"{sign}= {constant}", f"{sign}= r0.{name}"])
        yield step(
            f"BEGIN TRANSACTION LET r0 = (SELECT * FROM {table.name} WHERE {where}); SELECT r0.{name}; "
            f"IF {condition} THEN UPDATE {table.name} SET {name} {assignment} WHERE {where}; "
            f"INSERT INTO witness (k) VALUES ({number}); END IF COMMIT TRANSACTION",
            f"consistency {self.pick(LEVELS)}",
        )
        yield step(f"SELECT k FROM witness WHERE k = {number}")
        yield step(table.contents())

    def steps(self, number):
        is_read_only = self.chance(0.12)
        parts = [self.let() for _ in range(self.pick([0, 1, 1, 1, 2, 2, 3]))]
        if is_read_only or self.chance(0.7):
            parts.append(self.select())
        is_conditional = self.rows and not is_read_only and self.chance(0.65)
        if is_conditional:
            conditions = [self.condition() for _ in range(self.pick([1, 1, 1, 1, 2, 3]))]
            parts.append(f"IF {' AND '.join(conditions)} THEN")
        if not is_read_only:
            # Deletions of rows come first [transaction-order].
            count = self.pick([1, 1, 2, 2, 3, 5])
            deletion_count = sum(self.chance(0.08) for _ in range(count))
            parts += [self.delete_rows() for _ in range(deletion_count)]
            parts += [self.write() for _ in range(count - deletion_count)]
        if is_conditional:
            parts.append(f"INSERT INTO witness (k) VALUES ({number}); END IF")
        statement = f"BEGIN TRANSACTION {' '.join(parts)} COMMIT TRANSACTION"
        if self.chance(0.08):
            statement = re.sub(*self.pick(MISTAKES), statement, count=1)
        yield step(statement, f"consistency {self.pick(LEVELS)}")
        if is_conditional:
            # The runner counts the conditions that held by this query.
            yield step(f"SELECT k FROM witness WHERE k = {number}")
        for table in self.tables:
            if table in self.written_tables + self.deleted_tables and self.chance(0.5):
                yield step(table.contents())


def ordinary_steps(table):
    table.prepared = table.chance(0.5)
    table.pick_key()
    is_read = table.chance(0.4)
    lines = table.rename(table.select() if is_read else step(table.annotated_write()))
    if table.mode == "full" and re.search(r"\bk\d IN ", lines):  # [transactional-in]
        return
    if "BATCH" in lines and " IF " in lines:  # [transaction-order]
        return
    has_empty_collection = re.search(r"\{\}|\[\]", lines)
    if has_empty_collection and re.search(r" IF .*\b[sv]\d\d IN ", lines):  # [empty-collection-in]
        return
    if "token(" in lines and re.search(r"\bk\d (=|IN) ", lines):  # [empty-token-range]
        return
    yield lines
    if not is_read:
        yield step(table.contents())


def generate(rng):
    values = Values(rng)
    key_types = [INT] + [values.frozen_type(0.1) for _ in range(3)]
    # A UDT has several literals, so that `claim` could not compare keys.
    key_types = [ty for ty in key_types if "frozen<u>" not in str(ty)]
    cell_types = [INT, values.pick(key_types), Type(values.pick(NUMBERS)), values.pick(values.fields)]
    cell_types += [values.cell_type() for _ in range(4)]
    tables = [Table(rng, number, key_types, cell_types) for number in range(TABLE_COUNT)]
    tables[0].fields = values.fields
    schema = [next(tables[0].create())] + [table.create_table() for table in tables]
    schema.append("CREATE TABLE witness (k int PRIMARY KEY) WITH transactional_mode = 'mixed_reads'")
    schema.append("CREATE TABLE plain (k0 int PRIMARY KEY)")
    for statement in schema:
        # Cassandra 6 can reject a schema change that races with one of another run.
        yield step(statement, "retry")
    for number in range(STEP_COUNT):
        if values.chance(0.15):
            yield from ordinary_steps(values.pick(tables))
        elif values.chance(0.1):
            yield from Transaction(rng, tables).calculation_steps(number)
        else:
            yield from Transaction(rng, tables).steps(number)
    for table in tables:
        yield step(table.contents())
