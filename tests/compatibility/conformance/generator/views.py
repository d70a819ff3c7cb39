"""Materialized views of the tables of `dml`.

Every write is followed by a read of each whole view. Two views are created after some of the writes.
A name in brackets in a comment refers to an entry in docs/reference/differences.md.
"""

import copy
import re
from dataclasses import replace

from dml import COLLECTIONS, INEQUALITIES, Workload, names, step


def has_fields(ty):
    return ty.kind in ("tuple", "udt") or any(map(has_fields, ty.parts))


def may_be_key(column):
    return not column.type.multi_cell and column.type.kind not in ("duration", "vector")


class Base(Workload):
    counter_rate, timestamped_rate = 0, 0.6

    def __init__(self, rng):
        super().__init__(rng)
        self.regulars[0] = self.columns("v", 1, self.frozen_type)[0]
        self.cells = self.statics + self.regulars

    def key_filters(self):
        """Returns the relations of a view on the primary key, by the name of their first column."""
        filters = {}
        for column in self.partition + self.clustering:
            if not self.chance(0.2):
                continue
            # Cassandra rejects IN on the partition key beside some filters on clustering columns.
            forms = INEQUALITIES + ("IN",) * (3 if column in self.clustering or not self.clustering else 0)
            operator = self.pick(forms + ("=",))
            if operator == "IN":
                filters[column.name] = f"{column.name} IN ({', '.join(self.sample(column.domain, 2, 3))})"
            else:
                filters[column.name] = f"{column.name} {operator} {self.pick(column.domain)}"
        if len(self.clustering) > 1 and self.chance(0.3):
            group = self.clustering[: self.rng.randint(2, len(self.clustering))]
            for column in group:
                filters.pop(column.name, None)
            rows = ", ".join(self.row_literal(group) for _ in range(12))
            test = f"IN ({rows})" if self.chance(0.3) else f"{self.pick(INEQUALITIES)} {self.row_literal(group)}"
            filters[group[0].name] = f"({names(group)}) {test}"
        return filters


class View:
    def __init__(self, base, name):
        self.base, self.name = base, name
        key = base.partition + base.clustering
        key_columns = [base.pick(list(filter(may_be_key, base.regulars)))] * base.chance(0.7)
        key = base.rng.sample(key + key_columns, len(key + key_columns))
        # A clustering column with trailing null fields stays out of the partition key [view-key-form].
        may_lead = [c for c in key if c not in base.clustering or not has_fields(c.type)]
        partition = may_lead[: base.pick([1, 1, 1, 2, 3])]
        regulars = [c for c in base.regulars if c not in key]
        # Without a key column, Cassandra mishandles the columns that a view omits [view-rows].
        may_omit = bool(key_columns) or not base.timestamped
        if may_omit and base.chance(0.5):
            regulars = base.sample(regulars, 0, 2)
        self.selects_all = not base.statics and len(regulars + key_columns) == len(base.regulars)

        # The same generator of queries, on the columns of the view.
        self.table = table = copy.copy(base)
        table.partition = [replace(c, descending=False) for c in partition]
        table.clustering = [replace(c, descending=base.chance(0.35)) for c in key if c not in partition]
        table.statics, table.regulars, table.cells = [], regulars, regulars

    def create(self):
        table, filters = self.table, self.base.key_filters()
        key = table.partition + table.clustering
        relations = [filters.get(c.name, f"{c.name} IS NOT NULL") for c in key]
        selection = "*" if self.selects_all else names(key + table.regulars)
        primary_key = ", ".join([f"({names(table.partition)})"] + [c.name for c in table.clustering])
        order = ", ".join(f"{c.name} {'DESC' if c.descending else 'ASC'}" for c in table.clustering)
        yield self.definition(
            f"CREATE MATERIALIZED VIEW {self.name} AS SELECT {selection} FROM t WHERE {' AND '.join(relations)} "
            f"PRIMARY KEY ({primary_key})" + f" WITH CLUSTERING ORDER BY ({order})" * bool(order)
        )
        built = f"SELECT view_name FROM system.built_views WHERE keyspace_name = '$ks' AND view_name = '{self.name}'"
        yield step(built, "volatile", "retry")

    def definition(self, statement):
        return step(statement)

    def on_view(self, statement):
        return statement.replace(" FROM t", f" FROM {self.name}", 1)

    def dump(self):
        self.table.pick_hot_row()
        return step(self.on_view(self.table.dump(whole_table=True)))

    def select(self):
        self.table.prepared = self.base.prepared
        self.table.pick_hot_row()
        self.table.row |= self.base.row
        return self.on_view(self.table.select())


class FilteredView(View):
    """Helenus has the filter in the view, and Cassandra in each query of a view without it [view-filters]."""

    def __init__(self, base, name):
        super().__init__(base, name)
        key = [c.name for c in self.table.partition + self.table.clustering]
        self.selected = self.table.regulars
        self.table.regulars = [c for c in base.regulars if c.name not in key]
        self.selects_all = False
        base.prepared = False
        candidates = [c for c in base.regulars if may_be_key(c) or c.type.kind in COLLECTIONS]
        relations = [self.relation(c, c.name in key) for c in base.sample(candidates, 1, base.pick([1, 1, 2]))]
        self.filter = " AND ".join(relations)
        self.view_filter = " AND ".join(map(self.with_or, relations))
        nullable = [c for c in self.table.regulars if may_be_key(c) and not any(r.startswith(c.name) for r in relations)]
        self.null_column = base.pick(nullable) if nullable and base.chance(0.3) else None
        if self.null_column:
            self.selected = list(dict.fromkeys([c.name for c in self.selected] + [self.null_column.name]))
            self.view_filter += f" AND {self.null_column.name} IS NULL"
        else:
            self.selected = [c.name for c in self.selected]

    def with_or(self, relation):
        """Returns an equivalent of `relation`, which often has alternatives."""
        base = self.base
        column, operator, value = (relation.split(" ", 2) + ["", ""])[:3]
        if operator in ("<=", ">=") and " AND " not in value:
            return f"({column} {operator[0]} {value} OR {column} = {value})"
        if base.chance(0.3):
            return relation
        # Each row has one of the two properties, in whichever part of the table the column is.
        other = base.pick([c for c in base.partition + base.clustering + base.cells if may_be_key(c)])
        if any(c.name == other.name for c in self.table.partition + self.table.clustering):
            value = base.pick(other.domain)
            first, second = f"{other.name} < {value}", f"{other.name} >= {value}"
        else:
            first, second = f"{other.name} IS NULL", f"{other.name} IS NOT NULL"
        return base.pick([f"({first} AND {relation} OR {second} AND {relation})", f"({first} AND {second} OR {relation})"])

    def relation(self, column, is_key):
        if is_key:
            return f"{column.name} {self.base.pick(INEQUALITIES)} {self.base.pick(column.domain)}"
        while True:
            relation = self.base.filter(column)
            has_valid_operator = bool(re.match(r"\w+(\[| CONTAINS)", relation)) or not column.type.multi_cell
            is_frozen_entry = relation.startswith(f"{column.name}[") and not column.type.multi_cell
            if has_valid_operator and not is_frozen_entry and "null" not in relation:
                return relation

    def definition(self, statement):
        selection = ", ".join(self.selected) or names(self.table.partition)
        rest = statement.partition(" FROM t WHERE ")[2]
        return step(statement, f"helenus CREATE MATERIALIZED VIEW {self.name} AS SELECT {selection} FROM t WHERE {self.view_filter} AND {rest}")

    def query(self, select, clauses="", *options):
        select = self.on_view(select)
        return step(f"{select} WHERE {self.filter}{clauses} ALLOW FILTERING", f"helenus {select}{clauses}", *options)

    def dump(self):
        if self.null_column:
            key = self.table.partition + self.table.clustering
            return self.query(f"SELECT {names(key + [self.null_column])} FROM t", "", "last-is-null")
        self.table.pick_hot_row()
        return self.query(self.table.dump(whole_table=True))

    def select(self):
        if self.null_column:
            return self.dump()
        table, pick = self.table, self.base.pick
        partition, key = names(table.partition), names(table.partition + table.clustering)
        return pick([
            self.query("SELECT count(*) FROM t"),
            self.query(f"SELECT {partition}, count(*) FROM t", f" GROUP BY {partition}"),
            self.query(f"SELECT {key} FROM t", pick(["", " LIMIT 3", " PER PARTITION LIMIT 1"]), f"page {pick([1, 2, 100])}"),
        ])


def generate(rng):
    base = Base(rng)
    # Cassandra removes view rows by the real clock, so the case's frozen clock must be ahead of it.
    yield from (step(statement, "elapse 3600") for statement in base.create())
    views = []
    for number in range(240):
        if number in (0, 60, 120):
            views.append((FilteredView if number == 60 else View)(base, f"m{len(views)}"))
            yield from views[-1].create()
        base.prepared = base.chance(0.5)
        if base.chance(0.3):
            base.pick_hot_row()
        if base.chance(0.5):
            yield base.pick(views).select()
            continue
        # The clock also moves back, so writes arrive out of timestamp order.
        base.clock += base.pick([0, 0, 1, 1, 2, 3, -2])
        yield step(base.annotated_write(), *["elapse 500"] * (base.expiring and base.chance(0.1)))
        yield from (view.dump() for view in views)
