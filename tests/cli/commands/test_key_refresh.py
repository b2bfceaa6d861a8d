"""`key refresh` compares all members, whichever step of a rotation each host has reached."""

import random
from contextlib import ExitStack

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import Timeout
from danube_raft.wire.credentials import public_key
from tests.support.client.fake_node import MEMBER, FakeNode
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.suite.seeds import series

STEPS = ["o", "on", "no", "n"]
"""The old and the new key in a file: before a rotation, and after `key next`, `key switch` and `key retire`."""
UNAVAILABLE, RELAYED = None, "relayed"


class Member(FakeNode):
    rows = ()

    def _members(self):
        return self.rows, True

    def _member_report(self, *arguments):
        return ({"client_port_keys": ["relayed"]},)


@pytest.fixture
def refresh(run, tmp_path):
    """Refreshes a file at the first of the members. Returns the result, and the keys that the file then has."""
    keys, path = ClusterKeys(tmp_path / "cluster.key"), tmp_path / "admin.key"
    by_letter = {"o": keys.cluster, "n": keys.cluster._replace(secret=bytes(32))}
    step_by_text = {keys.write_admin(path, *map(by_letter.get, step)).read_text(): step for step in STEPS}

    def call(file_step, member_steps, cluster_file_step="", has_leader=False):
        keys.write_admin(path, *map(by_letter.get, file_step))
        keys.write(*map(by_letter.get, cluster_file_step))
        option = ("--cluster-key-file", str(keys.path)) if cluster_file_step else ()
        with ExitStack() as stack:
            rows = []
            for number, step in enumerate(member_steps):
                rows.append(MEMBER | {"client_addr": "", "raft_addr": f"member{number}", "reachable": bool(step)})
                if number and not has_leader:
                    rows[-1]["match_index"] = None
                if step in STEPS:
                    secrets = [by_letter[letter].secret for letter in step]
                    node = stack.enter_context(Member(secrets=secrets, authorized_keys=[public_key(keys.admin)]))
                    node.rows, rows[-1]["client_addr"] = rows, node.endpoint
            result = run("key", "refresh", str(path), "--endpoints", rows[0]["client_addr"], "--timeout=30s", *option)
        return result, step_by_text[path.read_text()]

    return call


@pytest.mark.parametrize(
    ("file_step", "member_steps", "cluster_file_step", "code", "expected_step"),
    [
        pytest.param("on", ["o", "on", "on"], "", 2, "on", id="missed-next"),
        pytest.param("on", ["o", "on"], "o", 2, "on", id="outdated-cluster-file"),
        pytest.param("on", ["o", RELAYED], "", 2, "on", id="member-without-client-port"),
        pytest.param("no", ["n", "no"], "", 2, "no", id="missed-retire"),
        pytest.param("n", ["n", "on"], "", 2, "n", id="missed-switch-and-retire"),
        pytest.param("o", ["on", "no"], "", 0, "on", id="during-switch"),
        pytest.param("on", ["o", UNAVAILABLE], "", 2, "on", id="only-outdated-member-responds"),
        pytest.param("no", ["n", UNAVAILABLE], "", 2, "no", id="retirement-is-unconfirmed"),
        pytest.param("no", ["n", UNAVAILABLE], "n", 0, "n", id="confirmed-by-cluster-file"),
        pytest.param("o", ["no", "no"], "no", 0, "no", id="skipped-access-key"),
        pytest.param("o", ["n"], "n", 0, "n", id="skipped-whole-rotation"),
        pytest.param("o", ["o"], "n", 0, "o", id="file-of-another-cluster"),
    ],
)
def test_refresh_after_a_missed_step(refresh, file_step, member_steps, cluster_file_step, code, expected_step):
    result, step = refresh(file_step, member_steps, cluster_file_step)
    assert (result.code, step) == (code, expected_step), result.err
    assert (("still trusts" if UNAVAILABLE in member_steps else "different cluster keys") in result.err) == bool(code)
    assert ("cannot check the cluster keys of member1" in result.err) == (UNAVAILABLE in member_steps)


@pytest.mark.parametrize(("member_step", "code", "expected_step"), [("n", 0, "n"), ("o", 2, "on")])
def test_client_that_reaches_one_member_drops_only_the_old_key(refresh, member_step, code, expected_step):
    result, step = refresh("on", [member_step, UNAVAILABLE, UNAVAILABLE], has_leader=True)
    assert (result.code, step) == (code, expected_step)


def test_refresh_adds_the_new_key_without_a_member_list(refresh, monkeypatch):
    def time_out(_):
        raise Timeout("timed out waiting for the leader to respond")

    monkeypatch.setattr(MetadataStore, "members", time_out)
    result, step = refresh("o", ["on"])
    assert (result.code, step) == (0, "on")
    assert "cannot check the cluster keys of the other members" in result.err


@pytest.mark.parametrize("seed", series(4, long=100))
def test_refresh_never_deletes_a_key_that_a_member_has(refresh, seed):
    rng = random.Random(seed)
    member_steps = rng.choices(rng.choices(STEPS, k=2), k=3)
    file_step = rng.choice([step for step in STEPS if member_steps[0][0] in step])
    visible_steps = [member_steps[0], *(rng.choice([step, step, UNAVAILABLE]) for step in member_steps[1:])]
    result, step = refresh(file_step, visible_steps)
    assert set(file_step) & set("".join(member_steps)) <= set(step)
    has_unconfirmed_key = UNAVAILABLE in visible_steps and not set(file_step) <= set(member_steps[0])
    if has_unconfirmed_key or len({frozenset(each) for each in visible_steps if each}) > 1:
        assert (result.code, step) == (2, file_step)
    else:
        assert (result.code, step) == (0, member_steps[0])


def test_member_behind_a_shared_address_is_checked_by_its_id(refresh, monkeypatch):
    list_members = MetadataStore.members

    def share_first_address(store):
        rows = list_members(store)
        return [row | {"client_addr": rows[0]["client_addr"]} for row in rows]

    monkeypatch.setattr(MetadataStore, "members", share_first_address)
    result, step = refresh("on", ["o", UNAVAILABLE])
    assert (result.code, step) == (2, "on")
    assert "member0" in result.err
