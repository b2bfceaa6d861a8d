"""Dict keys of mixed types are stored, no member is lost, and all other values keep the bytes of release 0.10.0."""

import json
import random
from http import HTTPStatus

import pytest

from danube_raft import errors
from danube_raft.client.value import JSON

encode_as_released = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode
KEY_GROUPS = [["a", "é", "", "2", "null", "true"], [2, 10, -1, 2.5, True, HTTPStatus.NOT_FOUND], [None]]
LEAVES = [None, True, 0, -0.0, 1.0, 1e-7, 1e22, 0.1 + 0.2, 2**70, "", 'é"\n\u2028😀']


def generate_value(rng, depth=3):
    kind = rng.choice(["leaf", "list", "dict", "dict"]) if depth else "leaf"
    if kind == "leaf":
        return rng.choice(LEAVES)
    children = [generate_value(rng, depth - 1) for _ in range(rng.randrange(4))]
    if kind == "list":
        return rng.choice([list, tuple])(children)
    keys = [key for group in rng.sample(KEY_GROUPS, rng.choice([1, 1, 2])) for key in group]
    return {rng.choice(keys): child for child in children}


def count_members(value):
    if isinstance(value, dict):
        return len(value) + count_members(list(value.values()))
    return sum(map(count_members, value)) if isinstance(value, list | tuple) else 0


def test_random_values_keep_their_bytes_and_lose_no_member():
    rng = random.Random(1)
    outcomes = set()
    for _ in range(3_000):
        value = generate_value(rng)
        try:
            released_bytes = encode_as_released(value).encode()
        except TypeError:
            released_bytes = None
        read_back = json.loads(json.dumps(value))

        if released_bytes is not None:
            outcomes.add("unchanged")
            assert JSON.encode(value) == released_bytes
        elif count_members(read_back) == count_members(value):
            outcomes.add("mixed")
            assert JSON.encode(value) == encode_as_released(read_back).encode()
        else:
            outcomes.add("collision")
            with pytest.raises(errors.InvalidArgument, match="two keys of a dict both become"):
                JSON.encode(value)
    assert outcomes == {"unchanged", "mixed", "collision"}


def test_mixed_keys_are_sorted_as_strings():
    assert JSON.encode({"default": "fail", 404: "retry"}) == b'{"404":"retry","default":"fail"}'


@pytest.mark.parametrize(
    ("members", "cause"),
    [({(1, 2): 0}, "keys must be"), ({"b": {1}}, "set is not JSON"), ({"b": float("nan")}, "Out of range")],
)
def test_invalid_member_beside_mixed_keys_is_named(members, cause):
    with pytest.raises(errors.InvalidArgument, match=cause):
        JSON.encode({1: 0, "a": 0, **members})
