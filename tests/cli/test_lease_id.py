"""Commands accept the lease IDs that `etcdctl` prints, and never take one lease's ID for another's."""

import random

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import InvalidArgument
from danube_raft_cli.lease_id import parse_lease_id
from tests.support.suite.seeds import series


def format_as_etcdctl(lease_id):
    """Go's `%016x` of a signed 64-bit integer."""
    return f"{lease_id - 2**64 if lease_id >= 2**63 else lease_id:016x}"


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint) as store:
        yield store


@pytest.mark.parametrize("lease_id", [1, 16, 0x694D77AA9E38260F, 2**63 - 1, 2**63, 2**63 + 1, 2**64 - 16, 2**64 - 1])
def test_each_notation_gives_the_same_id(lease_id):
    texts = (str(lease_id), hex(lease_id), format_as_etcdctl(lease_id), format_as_etcdctl(lease_id).upper())
    assert {parse_lease_id(text) for text in texts} == {lease_id}


@pytest.mark.parametrize(
    "text", ["", "0", "0" * 16, "0x0", "010", "1f", "1e3", "-5", "0x", "f" * 17, str(2**64), "1.0"]
)
def test_unclear_id_is_rejected(text):
    with pytest.raises(InvalidArgument, match=r"not a lease ID.*0x1f"):
        parse_lease_id(text)


def test_every_command_accepts_id_of_etcdctl(run_live, store):
    text = "694d77aa9e38260f"
    lease_id = int(text, 16)
    assert run_live("lease", "grant", "10m", "--id", text).out == f"{lease_id}\n"
    assert run_live("put", "/hex/a", "1", "--lease", text).code == 0
    assert run_live("cas", "/hex/b", "1", "--absent", "--lease", text).code == 0
    assert run_live("lease", "show", text, "-o", "json").json["lease"] == lease_id
    assert run_live("lease", "show", text, "--keys").out.split() == ["/hex/a", "/hex/b"]
    assert run_live("lease", "keep-alive", text, "--once").code == 0
    assert run_live("lease", "revoke", text).out == "2\n"
    assert store.keys("/hex/") == []


def test_ambiguous_id_names_both_leases(run_live, store):
    digits = "1000000000000010"
    decimal_id, hex_id = (store.lease_grant(600_000, lease=int(digits, base)) for base in (10, 16))
    result = run_live("lease", "revoke", digits)
    assert result.code == 2
    for lease_id in (hex_id, decimal_id):
        assert f" {lease_id:#x} " in result.err
        assert run_live("lease", "revoke", hex(lease_id)).code == 0


@pytest.mark.parametrize("seed", series(3, long=50))
@pytest.mark.slow
def test_revoke_removes_only_the_lease_that_was_meant(run_live, store, seed):
    rng = random.Random(seed)
    digit_strings = [str(rng.randrange(10 ** (length - 1), 8 * 10 ** (length - 1))) for length in (2, 9, 15, 16, 16)]
    model = {int(digits, base) for digits in digit_strings for base in (10, 16)}
    for lease_id in model:
        store.lease_grant(600_000, lease=lease_id)

    for lease_id in rng.sample(sorted(model), len(model)):
        for text in (rng.choice((str, format_as_etcdctl))(lease_id), hex(lease_id)):
            if run_live("lease", "revoke", text).code == 0:
                model.remove(lease_id)
            assert {info.lease for info in store.lease_list()} == model
        assert lease_id not in model
