"""Materialized views of the tables of `dml`.

Every write is followed by a read of each whole view. One view is created after half of the writes.
A name in brackets in a comment refers to an entry in docs/compatibility.md.
"""

import copy
from dataclasses import replace

from dml import INEQUALITIES, Workload, names, step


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
        yield step(
            f"CREATE MATERIALIZED VIEW {self.name} AS SELECT {selection} FROM t WHERE {' AND '.join(relations)} "
            f"PRIMARY KEY ({primary_key})" + f" WITH CLUSTERING ORDER BY ({order})" * bool(order)
        )
        built = f"SELECT view_name FROM system.built_views WHERE keyspace_name = '$ks' AND view_name = '{self.name}'"
        yield step(built, "volatile", "retry")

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


def generate(rng):
    base = Base(rng)
    # Cassandra removes view rows by the real clock, so the case's frozen clock must be ahead of it.
    yield from (step(statement, "elapse 3600") for statement in base.create())
    views = []
    for number in range(240):
        if number in (0, 120):
            views.append(View(base, f"m{len(views)}"))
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
