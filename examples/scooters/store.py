"""The rental's database access.

Every statement here is idempotent: running it twice has the same effect as running it once. That is
why `Store._execute` may repeat a statement without knowing whether the first attempt took effect.
"""

import logging
import random
import time
from datetime import timezone
from pathlib import Path

from cassandra import (
    ConsistencyLevel, InvalidRequest, OperationTimedOut, RequestExecutionException,
)
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile, NoHostAvailable
from cassandra.query import dict_factory

WELCOME_CREDIT_CENTS = 500
FARE_CENTS = 200

ATTEMPTS = 5
FIRST_BACKOFF_SECONDS = 0.1
CONNECT_TIMEOUT_SECONDS = 30
SCHEMA_TIMEOUT_SECONDS = 60
TEMPORARY_ERRORS = (
    RequestExecutionException,  # A node reports that too few replicas are up, or responded.
    OperationTimedOut,  # The driver stopped waiting for a response.
    NoHostAvailable,  # The driver tried every node.
)

# The first attempt that commits writes the ride's row, so later attempts match neither branch.
# A refusal is recorded too. Otherwise an attempt that was delayed in the network could charge the
# rider after we have reported the refusal.
START_RIDE = """
    BEGIN TRANSACTION
      LET earlier = (SELECT status FROM rides WHERE id = :ride)
      LET account = (SELECT credit_cents FROM riders WHERE name = :rider)
      LET vehicle = (SELECT station FROM scooters WHERE id = :scooter)
      IF earlier IS NULL AND account.credit_cents >= :fare AND vehicle.station IS NOT NULL THEN
        UPDATE riders SET credit_cents -= :fare WHERE name = :rider
        UPDATE scooters SET station = null WHERE id = :scooter
        INSERT INTO rides (id, rider, scooter, status) VALUES (:ride, :rider, :scooter, 'started')
      ELSE IF earlier IS NULL THEN
        INSERT INTO rides (id, rider, scooter, status) VALUES (:ride, :rider, :scooter, 'refused')
      END IF
    COMMIT TRANSACTION"""

# The condition stops a repeated request from parking a scooter that someone else has since taken.
END_RIDE = """
    BEGIN TRANSACTION
      LET ride = (SELECT status FROM rides WHERE id = :ride)
      IF ride.status = 'started' THEN
        UPDATE rides SET status = 'ended' WHERE id = :ride
        UPDATE scooters SET station = :station WHERE id = :scooter
      END IF
    COMMIT TRANSACTION"""

STATEMENTS = {
    "add_rider": "INSERT INTO riders (name, credit_cents) VALUES (:name, :credit) IF NOT EXISTS",
    "rider": "SELECT name, credit_cents FROM riders WHERE name = :name",
    "add_scooter": "INSERT INTO scooters (id, station) VALUES (:scooter, :station) IF NOT EXISTS",
    "scooters_at": "SELECT id FROM scooters_by_station WHERE station = :station",
    "add_reading": """
        INSERT INTO readings (scooter, day, at, battery) VALUES (:scooter, :day, :at, :battery)""",
    "latest_readings": """
        SELECT at, battery FROM readings WHERE scooter = :scooter AND day = :day LIMIT 20""",
    "start_ride": START_RIDE,
    "end_ride": END_RIDE,
    "ride": "SELECT rider, scooter, status FROM rides WHERE id = :ride",
}


class NotFound(Exception):
    """The rider or the ride does not exist."""


class Refused(Exception):
    """The request changed no credit and no scooter, and repeating it never will."""


class OutcomeUnknown(Exception):
    """The request may or may not have taken effect. Repeat it to find out."""


def open_cluster(address):
    """Returns the cluster of the node at `HOST:PORT`. The driver discovers the other nodes."""
    host, port = address.rsplit(":", 1)
    # At QUORUM, a read sees every acknowledged write, and one node of three may be down.
    profile = ExecutionProfile(consistency_level=ConsistencyLevel.QUORUM, row_factory=dict_factory)
    # Protocol 4 reports a transaction's unknown outcome as a WriteTimeout. Protocol 5 has an error
    # code for it, CAS_WRITE_UNKNOWN, for which this driver has no exception class.
    return Cluster(
        [host],
        int(port),
        protocol_version=4,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        connect_timeout=CONNECT_TIMEOUT_SECONDS,
        control_connection_timeout=CONNECT_TIMEOUT_SECONDS,
    )


def create_schema(session):
    """Creates whatever is missing, and waits for the view, which is built in the background."""
    for statement in Path(__file__).with_name("schema.cql").read_text().split(";"):
        if statement.strip():
            session.execute(statement, timeout=SCHEMA_TIMEOUT_SECONDS)
    deadline = time.monotonic() + SCHEMA_TIMEOUT_SECONDS
    for host in session.get_pool_state():
        while not _is_view_readable(session, host):
            if time.monotonic() > deadline:
                raise TimeoutError("the view is not built yet; see `helenus viewbuildstatus`")
            time.sleep(0.1)


def _is_view_readable(session, host):
    try:
        session.execute("SELECT id FROM rental.scooters_by_station LIMIT 1", host=host)
    except (InvalidRequest, *TEMPORARY_ERRORS):
        return False
    return True


class Store:
    """The rental's operations. All threads share one store, and so one session."""

    def __init__(self, session):
        session.set_keyspace("rental")
        self._session = session
        self._prepared = {name: session.prepare(text) for name, text in STATEMENTS.items()}

    def add_rider(self, name):
        self._execute("add_rider", name=name, credit=WELCOME_CREDIT_CENTS)

    def rider(self, name):
        rows = self._execute("rider", name=name)
        if not rows:
            raise NotFound(f"there is no rider {name}")
        return rows[0]

    def add_scooter(self, scooter, station):
        self._execute("add_scooter", scooter=scooter, station=station)

    def scooters_at(self, station):
        return [row["id"] for row in self._execute("scooters_at", station=station)]

    def add_reading(self, scooter, at, battery):
        """Stores a reading. `at` is part of the key, so a repeated reading overwrites itself."""
        day = at.astimezone(timezone.utc).date()
        self._execute("add_reading", scooter=scooter, day=day, at=at, battery=battery)

    def latest_readings(self, scooter, day):
        """Returns the last 20 readings of a day in UTC, newest first."""
        rows = self._execute("latest_readings", scooter=scooter, day=day)
        for row in rows:
            # The driver returns times in UTC, but without a time zone.
            row["at"] = row["at"].replace(tzinfo=timezone.utc)
        return rows

    def start_ride(self, ride_id, rider, scooter):
        """Charges the rider and takes the scooter, at most once for each `ride_id`."""
        self._execute("start_ride", ride=ride_id, rider=rider, scooter=scooter, fare=FARE_CENTS)
        # The result's [applied] column describes only the last attempt. The row has the outcome.
        ride = self.ride(ride_id)
        if (ride["rider"], ride["scooter"]) != (rider, scooter):
            raise Refused("another ride has this id")
        if ride["status"] == "refused":
            raise Refused("the scooter is not available, or the rider has too little credit")
        return ride

    def end_ride(self, ride_id, station):
        """Parks the ride's scooter at `station`, unless the ride has already ended."""
        # A transaction must name its rows in advance. A ride's scooter never changes, so it is
        # safe to look the scooter up first.
        ride = self.ride(ride_id)
        if ride["status"] == "refused":
            raise Refused("the ride never started")
        self._execute("end_ride", ride=ride_id, scooter=ride["scooter"], station=station)

    def ride(self, ride_id):
        rows = self._execute("ride", ride=ride_id)
        if not rows:
            raise NotFound(f"there is no ride {ride_id}")
        return rows[0]

    def _execute(self, statement, **values):
        """Runs one of `STATEMENTS` and returns its rows. Retries after temporary errors."""
        for attempt in range(ATTEMPTS):
            try:
                return list(self._session.execute(self._prepared[statement], values))
            except TEMPORARY_ERRORS as error:
                logging.warning("attempt %d of %s failed: %s", attempt + 1, statement, error)
                if attempt == ATTEMPTS - 1:
                    raise OutcomeUnknown("the outcome is unknown; repeat the request") from error
            # A random delay keeps clients that failed together from retrying together.
            time.sleep(random.uniform(0, FIRST_BACKOFF_SECONDS * 2**attempt))
