"""Tests the service over HTTP. Names are random, so that the tests can also share a cluster."""

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from cassandra import OperationTimedOut
from store import ATTEMPTS


@pytest.fixture
def station():
    return uuid4().hex


@pytest.fixture
def scooter(call, station):
    name = uuid4().hex
    assert call("PUT", f"/scooters/{name}", station=station) == (204, None)
    return name


def add_rider(call):
    name = uuid4().hex
    assert call("PUT", f"/riders/{name}") == (204, None)
    return name


def credit(call, rider):
    return call("GET", f"/riders/{rider}")[1]["credit_cents"]


def start(call, ride, rider, scooter):
    return call("PUT", f"/rides/{ride}", rider=rider, scooter=scooter)[0]


def end(call, ride, station):
    return call("PUT", f"/rides/{ride}/end", station=station)[0]


def test_readings_are_listed_by_utc_day_newest_first(call, scooter):
    path = f"/scooters/{scooter}/readings"
    call("POST", path, at="2027-03-01T09:00Z", battery=90)
    call("POST", path, at="2027-03-02T00:30+02:00", battery=70)
    call("POST", path, at="2027-03-02T09:00Z", battery=50)
    assert call("POST", path, at="2027-03-01T10:00", battery=80)[0] == 400
    assert call("POST", path, at="2027-03-01T10:00Z", battery=101)[0] == 400
    assert call("GET", f"{path}/2027-03-01")[1] == [
        {"at": "2027-03-01T22:30:00+00:00", "battery": 70},
        {"at": "2027-03-01T09:00:00+00:00", "battery": 90},
    ]


def test_rides_take_the_scooter_until_the_credit_runs_out(call, scooter, station):
    rider = add_rider(call)
    for ride in (uuid4(), uuid4()):
        assert start(call, ride, rider, scooter) == 200
        assert call("GET", f"/stations/{station}") == (200, [])
        assert end(call, ride, station) == 204
    assert start(call, uuid4(), rider, scooter) == 409
    assert credit(call, rider) == 100
    assert call("GET", f"/stations/{station}") == (200, [scooter])


def test_only_one_of_several_riders_gets_the_scooter_and_pays(call, scooter):
    def rent(rider):
        return start(call, uuid4(), rider, scooter), credit(call, rider)

    riders = [add_rider(call) for _ in range(4)]
    with ThreadPoolExecutor(len(riders)) as pool:
        assert sorted(pool.map(rent, riders)) == [(200, 300), (409, 500), (409, 500), (409, 500)]


def test_requests_that_are_repeated_later_change_nothing(call, scooter, station):
    ada, bob = add_rider(call), add_rider(call)
    ride, refused_ride = uuid4(), uuid4()
    assert start(call, ride, ada, scooter) == 200
    assert start(call, refused_ride, bob, scooter) == 409
    assert end(call, ride, station) == 204

    assert start(call, ride, ada, scooter) == 200
    assert start(call, ride, bob, scooter) == 409
    assert start(call, refused_ride, bob, scooter) == 409
    assert (credit(call, ada), credit(call, bob)) == (300, 500)

    assert start(call, uuid4(), bob, scooter) == 200
    assert end(call, ride, station) == 204
    assert call("GET", f"/stations/{station}") == (200, [])


@pytest.mark.parametrize(("losses", "status"), [(1, 200), (ATTEMPTS, 503)])
def test_lost_responses_do_not_charge_twice(call, scooter, session, monkeypatch, losses, status):
    rider, ride = add_rider(call), uuid4()
    errors = [OperationTimedOut() for _ in range(losses)]
    execute = session.execute

    def execute_and_lose_the_response(*arguments):
        try:
            return execute(*arguments)
        finally:
            if errors:
                raise errors.pop()

    monkeypatch.setattr(session, "execute", execute_and_lose_the_response)
    assert start(call, ride, rider, scooter) == status
    assert start(call, ride, rider, scooter) == 200
    assert credit(call, rider) == 300
