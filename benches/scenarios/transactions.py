"""Measures transfers between two partitions with BEGIN TRANSACTION, on three nodes at RF 3.

`cost` compares a transfer with a conditional update, and takes a minute. `speed` alternates Helenus
and Apache Cassandra 6, with and without contention. `state` checks that the Paxos state of Helenus,
which includes the locks, returns to its idle size. `archive` compares contended transfers with and
without `backup.url`. Needs Linux; Cassandra needs Java 17 and Maven.
docs/performance.md describes the method.
"""

import concurrent.futures
import itertools
import math
import random
import signal
import statistics
import time

from harness import report, systems
from harness.common import IN_FLIGHT, STARTED, BenchmarkError, alternate, progress
from harness.pipeline import (
    INT, TRANSIENT_ERRORS, Session, int_rows, int_value, is_applied, query, value,
)
from harness.report import format_number
from harness.systems import NODES, option_parser, run_benchmark
from scenarios import lwt

CASSANDRA_VERSION = "6.0-alpha2"
TABLES = [
    "CREATE TABLE bench.accounts (id int PRIMARY KEY, balance int) "
    "WITH transactional_mode = 'full'",
    "CREATE TABLE bench.plain_accounts (id int PRIMARY KEY, balance int)",
]
TRANSFER = (
    "BEGIN TRANSACTION LET a = (SELECT * FROM bench.accounts WHERE id = ?); SELECT a.balance; "
    "IF a.balance >= ? THEN UPDATE bench.accounts SET balance -= ? WHERE id = ?; "
    "UPDATE bench.accounts SET balance += ? WHERE id = ?; END IF COMMIT TRANSACTION"
)
CONDITIONAL_UPDATE = "UPDATE bench.plain_accounts SET balance = ? WHERE id = ? IF balance >= ?"
# So large that the condition of every transfer holds.
INITIAL_BALANCE = 1_000_000
AMOUNT_MAX = 10
# Money moves only within a branch, whose accounts one transaction opens and one audits.
BRANCH_ACCOUNTS = 32
CONTENDED_BRANCH = range(10)
CONTENDERS = 64
AUDITORS = 8

SETTLE_SECONDS_MAX = 3
# The time of one round of each system beyond its load: resuming, auditing and settling.
ROUND_OVERHEAD_SECONDS = 12
# The time that `state` reserves for the audit and for the state to settle.
STATE_RESERVE_SECONDS = 60
PROGRESS_SECONDS = 15

TITLES = {"uncontended": "Uncontended", "contended": "Ten accounts"}
RATE = "transfers/s"
LATENCY = "1 client, median ms"
SERIAL_CPU = "1 client, µs CPU"
LOADED_CPU = f"{IN_FLIGHT} clients, µs CPU"


class Ledger:
    """The balances that follow from the acknowledged transfers. Each client owns some branches."""

    def __init__(self, account_count):
        first = CONTENDED_BRANCH.stop
        starts = range(first, first + account_count, BRANCH_ACCOUNTS)
        self.branches = [range(start, start + BRANCH_ACCOUNTS) for start in starts]
        self.balances = [INITIAL_BALANCE] * (first + account_count)
        # The accounts of failed transfers, which may take effect at any time.
        self.uncertain = set()

    def own_pairs(self, client):
        """Yields pairs of accounts that no other client uses, each account in its turn."""
        for branch in itertools.cycle(self.branches[client::IN_FLIGHT]):
            accounts = random.sample(branch, len(branch))
            yield from zip(accounts[::2], accounts[1::2])

    def check(self, branch, balances):
        if sorted(balances) != list(branch):
            raise BenchmarkError(f"the accounts in {branch} are {sorted(balances)}")
        if sum(balances.values()) != INITIAL_BALANCE * len(branch):
            raise BenchmarkError(f"the total balance was not conserved: {balances}")
        for account, balance in balances.items():
            expected = self.balances[account]
            if balance != expected and account not in self.uncertain:
                raise BenchmarkError(f"account {account} has {balance} instead of {expected}")


def contended_pairs():
    while True:
        yield random.sample(CONTENDED_BRANCH, 2)


class Load(Session):
    """The workloads. `completions` counts the successful operations of each client."""

    # Otherwise a starved coordinator would delay all clients alike.
    pins_clients = True

    def __init__(self, cluster):
        super().__init__(cluster.addresses, allow_warnings=True)
        self.transient_errors = cluster.transient_errors
        self.ledger = cluster.ledger
        self.completions = []
        self.deadline = math.inf
        self.transfer = self.prepare(TRANSFER, "QUORUM")
        self.conditional_update = self.prepare(CONDITIONAL_UPDATE, "QUORUM")

    def transfers(self, client, pairs):
        for source, target in pairs:
            if time.monotonic() >= self.deadline:
                return
            amount = random.randint(1, AMOUNT_MAX)
            debit = int_value(amount) + int_value(source)
            credit = int_value(amount) + int_value(target)
            result = yield self.transfer(int_value(source), int_value(amount), debit, credit)
            if result is None:
                self.ledger.uncertain.update((source, target))
                continue
            if INT.unpack(result[-4:])[0] < amount:
                raise BenchmarkError(f"account {source} is overdrawn: {result!r}")
            self.ledger.balances[source] -= amount
            self.ledger.balances[target] += amount
            self.completions[client] += 1

    def uncontended(self, client):
        return self.transfers(client, self.ledger.own_pairs(client))

    def contended(self, client):
        return self.transfers(client, contended_pairs())

    def update(self, client):
        for account in itertools.chain.from_iterable(self.ledger.own_pairs(client)):
            if time.monotonic() >= self.deadline:
                return
            amount = random.randint(1, AMOUNT_MAX)
            balance = int_value(INITIAL_BALANCE - amount)
            result = yield self.conditional_update(balance, int_value(account), int_value(amount))
            if result is None:
                continue
            if not is_applied(result):
                raise BenchmarkError(f"a true condition was not applied: {result!r}")
            self.completions[client] += 1

    def run_workload(self, workload, clients, seconds):
        self.completions = [0] * clients
        self.deadline = time.monotonic() + seconds
        stats = self.run([getattr(self, workload)(client) for client in range(clients)])
        rate = format_number(sum(self.completions) / stats.seconds)
        progress(f"  {workload} × {clients}: {rate}/s, errors: {dict(stats.errors)}")
        return stats

    def open_accounts(self):
        # The condition keeps a late retry from resetting the balances.
        first = "LET a = (SELECT * FROM bench.accounts WHERE id = ?);"
        insert = f"INSERT INTO bench.accounts (id, balance) VALUES (?, {INITIAL_BALANCE});"
        for branches in ([CONTENDED_BRANCH], self.ledger.branches):
            body = f"{first} IF a IS NULL THEN {insert * len(branches[0])} END IF"
            self.transact_each(body, [(branch[0], *branch) for branch in branches])

    def open_plain_accounts(self):
        cql = f"INSERT INTO bench.plain_accounts (id, balance) VALUES (?, {INITIAL_BALANCE})"
        accounts = range(len(self.ledger.balances))
        self.execute_each(self.prepare(cql, "ALL"), [(account,) for account in accounts])

    def audit(self, branches):
        """Fails unless `branches`, which are of equal size, agree with the ledger."""
        markers = ", ".join("?" * len(branches[0]))
        body = f"SELECT id, balance FROM bench.accounts WHERE id IN ({markers});"
        for branch, result in self.transact_each(body, branches).items():
            self.ledger.check(branch, dict(int_rows(result)))

    def transact_each(self, body, arguments):
        statement = self.prepare(f"BEGIN TRANSACTION {body} COMMIT TRANSACTION", "QUORUM")
        return self.execute_each(statement, arguments)

    def execute_each(self, statement, arguments):
        """Returns the result of `statement` for each sequence of ints in `arguments`."""
        remaining = iter(arguments)
        results = {}

        def client():
            for numbers in remaining:
                results[numbers], _ = yield from lwt.retry(statement(*map(int_value, numbers)))

        self.run([client() for _ in range(AUDITORS)])
        return results


class Bank:
    """The parts that the clusters of both systems share."""

    transient_errors = TRANSIENT_ERRORS

    def __init__(self, options, first_host, **keywords):
        super().__init__(options, first_host, options.accounts, **keywords)
        self.ledger = Ledger(options.accounts)

    def wait_until_idle(self):
        """Waits only briefly, because the JVMs' compilers stay busy for minutes."""
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while time.monotonic() < deadline and not self.is_idle():
            pass


class Cassandra(Bank, systems.Cassandra):
    raises_timeouts = False
    tuning = [
        "accord: {enabled: true}",
        # With the default of 2 s, queued transfers would be applied but not counted.
        "write_request_timeout: 10s",
        "read_request_timeout: 10s",
        # The nodes are empty, so joining without streaming only saves time.
        "auto_bootstrap: false",
        # A node that is convicted after a suspension would leave Accord's fast path.
        "phi_convict_threshold: 16",
    ]
    transient_errors = {**TRANSIENT_ERRORS, 0x0000: "ServerError"}

    def environment(self, node):
        return {**super().environment(node), "CASSANDRA_VERSION": CASSANDRA_VERSION}

    def verify_settings(self):
        release = query(self.addresses[0], "SELECT release_version FROM system.local", "ONE")
        if not release.endswith(value(CASSANDRA_VERSION.encode())):
            raise BenchmarkError(f"Cassandra is not {CASSANDRA_VERSION}: {release!r}")


class Helenus(Bank, lwt.Helenus):
    def print_counters(self):
        totals = {}
        for node in range(NODES):
            for name, number in self.metrics(node).items():
                is_relevant = name.startswith(("helenus_transaction_", "helenus_paxos_"))
                if is_relevant and "_total" in name and number:
                    totals[name] = totals.get(name, 0) + int(number)
        progress(f"  counters since the start: {totals}")


def seconds_left(options):
    return options.time_limit - (time.monotonic() - STARTED)


def cpu_microseconds(cluster, load, cpu_before):
    if not any(load.completions):
        raise BenchmarkError(f"every request to {cluster.title} failed")
    return (cluster.cpu_seconds() - cpu_before) / sum(load.completions) * 1e6


class CostResults(report.Results):
    columns = {"update": "Conditional update", "uncontended": "Transfer"}

    def targets(self):
        for label in (LATENCY, SERIAL_CPU, LOADED_CPU):
            update, transfer = (self.median(column, label) for column in self.columns.values())
            yield f"Transfer ÷ conditional update, {label}", transfer, update, "at most", 3


def cost_round(cluster, load, workload, seconds):
    measurements = {}
    error_count = 0
    for clients, label in ((1, SERIAL_CPU), (IN_FLIGHT, LOADED_CPU)):
        cpu_before = cluster.cpu_seconds()
        stats = load.run_workload(workload, clients, seconds)
        cluster.wait_until_idle()
        if clients == 1:
            measurements[LATENCY] = statistics.median(stats.latencies) * 1000
        measurements[label] = cpu_microseconds(cluster, load, cpu_before)
        error_count += sum(stats.errors.values())
    measurements[f"{IN_FLIGHT} clients, operations/s"] = sum(load.completions) / stats.seconds
    measurements["Errors"] = error_count
    return measurements


def measure_cost(options, clusters):
    (cluster,) = clusters
    results = CostResults(options, f"{options.accounts:,} accounts, {options.seconds:g} s per run.")
    with cluster.running(), Load(cluster) as load:
        load.open_accounts()
        load.open_plain_accounts()
        for workload in results.columns:
            load.run_workload(workload, IN_FLIGHT, options.seconds / 2)
        load.audit(cluster.ledger.branches)
        for _, workload in alternate(list(results.columns), options.rounds):
            measurements = cost_round(cluster, load, workload, options.seconds)
            if workload == "uncontended":
                load.audit(cluster.ledger.branches)
            results.add(results.columns[workload], measurements)
        cluster.print_counters()
    return results


class SpeedResults(report.Results):
    def targets(self):
        for workload, bound in (("uncontended", 3), ("contended", 1)):
            label = f"{TITLES[workload]}, {RATE}"
            medians = (self.median(system, label) for system in ("Helenus", "Cassandra"))
            yield f"{label} ÷ Cassandra", *medians, "at least", bound


def speed_round(cluster, workload, seconds):
    is_contended = workload == "contended"
    with cluster.running(), Load(cluster) as load:
        cpu_before = cluster.cpu_seconds()
        stats = load.run_workload(workload, CONTENDERS if is_contended else IN_FLIGHT, seconds)
        measurements = {RATE: sum(load.completions) / stats.seconds}
        if is_contended:
            measurements["fewest transfers of a client"] = min(load.completions)
            measurements["median transfers of a client"] = statistics.median(load.completions)
        if any(load.completions):
            measurements["µs CPU"] = cpu_microseconds(cluster, load, cpu_before)
        measurements["median ms"] = statistics.median(stats.latencies) * 1000
        measurements["maximum ms"] = max(stats.latencies) * 1000
        measurements["errors"] = sum(stats.errors.values())
        load.audit([CONTENDED_BRANCH] if is_contended else cluster.ledger.branches)
        if cluster.system == "helenus":
            cluster.print_counters()
    return {f"{TITLES[workload]}, {name}": number for name, number in measurements.items()}


def warm_up(cluster, seconds):
    """Runs both workloads for `seconds`, with few clients at first, which a cold JVM can serve."""
    progress(f"{cluster.title}: warm-up, {seconds:.0f} s")
    deadline = time.monotonic() + seconds
    with cluster.running(), Load(cluster) as load:
        load.open_accounts()
        load.audit(cluster.ledger.branches)
        step_seconds = max((deadline - time.monotonic()) / 11, 0.5)
        for clients in (8, 16, 32):
            load.run_workload("uncontended", clients, step_seconds)
        load.run_workload("contended", 16, step_seconds)
        load.run_workload("contended", CONTENDERS, step_seconds)
        while (remaining := deadline - time.monotonic()) > 0:
            load.run_workload("uncontended", IN_FLIGHT, min(step_seconds, remaining))


def measure_speed(options, clusters):
    """Completes the other rounds after one has failed, and only then fails."""
    round_seconds = len(clusters) * options.seconds + ROUND_OVERHEAD_SECONDS
    caption = f"{options.accounts:,} accounts and {IN_FLIGHT} clients, or ten and {CONTENDERS}."
    caption += f" {options.seconds:g} s per round."
    for cluster in clusters:
        seconds = options.seconds
        if cluster.system == "cassandra":
            spare_seconds = seconds_left(options) - len(TITLES) * options.rounds * round_seconds
            seconds = max(seconds, spare_seconds)
        warm_up(cluster, seconds)
        caption += f" {cluster.title} warmed up for {seconds:.0f} s."
    results = SpeedResults(options, caption)
    failures = []
    for workload in TITLES:
        for _, cluster in alternate(clusters, options.rounds):
            try:
                results.add(cluster.title, speed_round(cluster, workload, options.seconds))
            except (BenchmarkError, OSError) as error:
                cluster.send_signal(signal.SIGSTOP)
                failures.append(f"{cluster.title}, {workload}: {error}")
                progress(f"  FAILED: {error}")
    if failures:
        print(results.table(), end="", flush=True)
        raise BenchmarkError("\n".join(failures))
    return results


class ArchiveResults(report.Results):
    def targets(self):
        label = f"{TITLES['contended']}, µs CPU"
        medians = (self.median(column, label) for column in ("Archiving", "Helenus"))
        yield f"{label}, archiving ÷ not", *medians, "at most", 1.3


def measure_archive(options, clusters):
    caption = f"Ten accounts and {CONTENDERS} clients. {options.seconds:g} s per round."
    results = ArchiveResults(options, caption)
    for cluster in clusters:
        warm_up(cluster, options.seconds)
    for _, cluster in alternate(clusters, options.rounds):
        results.add(cluster.title, speed_round(cluster, "contended", options.seconds))
    return results


def run_transfers(options, load):
    """Runs `options.transactions` transfers or more, within the time limit. Returns their count."""
    load.open_accounts()
    count = 0
    seconds = 1
    while count < options.transactions and seconds > 0:
        stats = load.run_workload("uncontended", IN_FLIGHT, seconds)
        count += sum(load.completions)
        progress(f"  {count:,} transfers")
        rate = max(sum(load.completions), 1) / stats.seconds
        needed_seconds = (options.transactions - count) / rate + 0.1
        seconds = min(
            PROGRESS_SECONDS, needed_seconds, seconds_left(options) - STATE_RESERVE_SECONDS,
        )
    load.audit(load.ledger.branches)
    return count


def measure_state(options, clusters):
    (cluster,) = clusters
    results = lwt.StateResults(options, cluster, f"Transfers among {options.accounts:,} accounts.")
    # The load's connections close first on a failure, which ends the thread.
    with cluster.running(), concurrent.futures.ThreadPoolExecutor() as pool, Load(cluster) as load:
        results.phases["Before"] = results.sample()
        transfers = pool.submit(run_transfers, options, load)
        samples = results.sample_until_stable(transfers)
        count = transfers.result()
        violations = results.add_pass(f"{count:,} transfers", samples)
        cluster.print_counters()
    if count < options.transactions:
        violations.append(f"only {count:,} transfers ran: raise --time-limit")
    if violations:
        print(results.table(), end="", flush=True)
        raise BenchmarkError("\n".join(violations))
    return results


def create_clusters(options):
    if options.mode == "archive":
        # Each round must include the archiving of its own writes.
        settings = [f"backup.url={systems.RUNNING / 'repository'}", "backup.archive_interval=1s"]
        archiving = Helenus(options, 180, name="archiving", title="Archiving", settings=settings)
        return [Helenus(options, 190), archiving]
    # Cassandra is last, so that its warm-up can take the time that remains.
    return [Helenus(options, 190), Cassandra(options, 180)]


def create_tables(_options, cluster):
    cluster.verify_settings()
    for statement in TABLES:
        query(cluster.addresses[0], statement, "ONE")
    cluster.wait_for("SELECT balance FROM bench.plain_accounts WHERE id = 0")


def main():
    modes = {
        "cost": measure_cost, "speed": measure_speed, "state": measure_state,
        "archive": measure_archive,
    }
    accounts_step = IN_FLIGHT * BRANCH_ACCOUNTS
    parser = option_parser("transactions", __doc__, caches_data=False)
    add = parser.add_argument
    add("mode", choices=modes)
    add("--seconds", type=float, help="per timed run (default: 3 for cost, otherwise 8)")
    add("--accounts", type=int, default=accounts_step,
        help=f"a multiple of the default, {accounts_step}")
    add("--transactions", type=int, default=1_000_000, help="of state (default: 1000000)")
    add("--time-limit", type=float, default=900, metavar="SECONDS",
        help="speed gives its spare time to Cassandra's warm-up; state stops early (default: 900)")
    options = parser.parse_args()
    if options.seconds is None:
        options.seconds = 3 if options.mode == "cost" else 8
    if min(options.seconds, options.accounts, options.transactions) <= 0:
        parser.error("the sizes must be positive")
    if options.accounts % accounts_step:
        parser.error(f"--accounts must be a multiple of {accounts_step}")
    if options.mode != "speed":
        if options.system == "cassandra":
            parser.error(f"{options.mode} measures only Helenus")
        options.system = "helenus"
    run_benchmark(options, create_clusters, create_tables, modes[options.mode])
