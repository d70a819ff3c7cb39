-- Three nodes keep a copy of each row. An ephemeral node accepts this too, and keeps one copy.
CREATE KEYSPACE IF NOT EXISTS rental
WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 3};

-- The time series. Each scooter starts a new partition every day, so no partition grows forever.
-- A partition is sorted with the newest reading first. Readings expire after 30 days.
CREATE TABLE IF NOT EXISTS rental.readings (
    scooter text,
    day date,
    at timestamp,
    battery int,
    PRIMARY KEY ((scooter, day), at)
) WITH CLUSTERING ORDER BY (at DESC) AND default_time_to_live = 2592000;

-- One transaction writes the next three tables, so each needs a transactional_mode.
CREATE TABLE IF NOT EXISTS rental.riders (
    name text PRIMARY KEY,
    credit_cents int
) WITH transactional_mode = 'full';

CREATE TABLE IF NOT EXISTS rental.scooters (
    id text PRIMARY KEY,
    station text  -- Null during a ride.
) WITH transactional_mode = 'full';

CREATE TABLE IF NOT EXISTS rental.rides (
    id uuid PRIMARY KEY,
    rider text,
    scooter text,
    status text  -- 'started', 'ended' or 'refused'.
) WITH transactional_mode = 'full';

-- The view finds scooters by station. A scooter leaves the view while its station is null.
CREATE MATERIALIZED VIEW IF NOT EXISTS rental.scooters_by_station AS
SELECT station, id FROM rental.scooters
WHERE station IS NOT NULL AND id IS NOT NULL
PRIMARY KEY (station, id);
