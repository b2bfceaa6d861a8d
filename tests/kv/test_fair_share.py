"""The rule by which users share a bounded table."""

import random

import pytest

from danube_raft.kv.fair_share import has_room, limit_with_reserve

LIMIT = 10_000


def take_all(holdings, user):
    while has_room(LIMIT, sum(holdings), holdings[user]):
        holdings[user] += 1


def test_lone_user_gets_exactly_the_limit():
    holdings = [0]
    take_all(holdings, 0)
    assert holdings == [LIMIT]


def test_reserve_serves_a_user_beside_one_who_has_filled_the_table():
    holdings = [LIMIT, 0]
    take_all(holdings, 1)
    take_all(holdings, 0)
    assert holdings == [LIMIT, 416]


@pytest.mark.parametrize("user_count", [2, 10, 100, 500])
def test_users_who_take_all_they_can_leave_room_for_another(user_count):
    rng = random.Random(user_count)
    holdings = [0] * user_count
    total = 0
    for _ in range(5 * LIMIT):
        user = rng.randrange(user_count)
        if has_room(LIMIT, total, holdings[user]):
            holdings[user] += 1
            total += 1

    assert LIMIT <= total < limit_with_reserve(LIMIT)
    assert has_room(LIMIT, total, held=0, amount=5)
