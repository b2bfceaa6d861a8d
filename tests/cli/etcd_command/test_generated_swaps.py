"""Wherever a real etcd is healthy, the swap works if `--check` passes, and the check names the cause if it fails.

`swap_setups.py` generates the set-ups, and `swap_trial.py` tries them. With `-s`, a test prints its counts.
"""

import json
from collections import Counter
from pathlib import Path

import pytest

from tests.support.etcd import swap_trial
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.etcd.swap_setups import complete_setup, describe_setup, generate_setup
from tests.support.etcd.swap_trial import FAILED, REFUSED, SWAPPED, UNHEALTHY, WRONG_CHECK
from tests.support.host.namespaces import needs_namespaces, run_in_namespaces
from tests.support.suite.seeds import series
from tests.support.suite.skip_policy import NO_IPV6

pytestmark = [pytest.mark.process, pytest.mark.needs_tools("openssl", "prlimit")]

SETUP_LIMIT_S = 120
KNOWN_SETUPS = {
    "moved": (SWAPPED, complete_setup(history="moved")),
    "flags-removed": (SWAPPED, complete_setup(initial_flags="removed", network="10.0.0.1")),
    "capitals": (SWAPPED, complete_setup(spelling="capitals", peer_tls="CA")),
    "trailing-dot": (SWAPPED, complete_setup(spelling="trailing dot", peer_tls="CA")),
    "ipv6-peers": (SWAPPED, complete_setup(network="fd00::1", listen="0.0.0.0")),
    "mixed-schemes": (REFUSED, complete_setup(peer_tls="one plaintext member")),
    "unreachable-url": (SWAPPED, complete_setup(peer_urls="first is unreachable", size=3)),
    "unreachable-url-tls": (SWAPPED, complete_setup(peer_urls="first is unreachable", peer_tls="CA", spelling="name")),
    "wiped-member": (REFUSED, complete_setup(incident="wiped member", size=3)),
    "second-ip": (SWAPPED, complete_setup(peer_tls="CA", host_ip="second", peer_trust="system CAs")),
    "second-ip-source": (SWAPPED, complete_setup(peer_tls="CA", host_ip="second as the source")),
    "second-ip-client": (REFUSED, complete_setup(peer_tls="client certificate for the IP", host_ip="second")),
    "system-cas": (
        REFUSED,
        complete_setup(peer_tls="CA", peer_trust="system CAs", peer_certificate="two CAs with one subject"),
    ),
    "open-files": (SWAPPED, complete_setup(open_files=1_024, size=1)),
    "wal-dir": (SWAPPED, complete_setup(layout="WAL directory", history="restored", initial_flags="removed")),
}
"""Set-ups whose swap once failed. They are not seeds, because a new choice in the generator changes a seed's set-up."""


def try_setups(setups, directory):
    """Try set-ups by name, require that none fails, and return the outcomes by name."""
    if not Path("/proc/sys/net/ipv6").exists():
        pytest.skip(NO_IPV6)
    for setup in setups.values():
        for name in ("etcd", "etcdutl", "etcdctl"):
            etcd_program(setup["version"], name)
    (directory / "setups.json").write_text(json.dumps(setups))
    run_in_namespaces(swap_trial.__file__, directory, SETUP_LIMIT_S * len(setups))
    results = [json.loads(line) for line in (directory / "outcomes.jsonl").read_text().splitlines()]
    counts = Counter(outcome for _, outcome, _ in results)
    print("\n" + ", ".join(f"{name}: {counts[name]}" for name in (UNHEALTHY, SWAPPED, REFUSED, WRONG_CHECK, FAILED)))
    causes = Counter(cause for _, outcome, details in results if outcome == REFUSED for cause in details)
    for cause, count in causes.most_common():
        print(f"refused for {cause}: {count}")
    for name, outcome, details in results:
        if outcome not in (SWAPPED, REFUSED):
            print(f"\n{name}: {outcome}: {describe_setup(setups[name])}\n{details[0]}")
    assert not counts[WRONG_CHECK] + counts[FAILED], f"the logs are in {directory}"
    return {name: outcome for name, outcome, _ in results}


@needs_namespaces
def test_generated_setup_swaps_unless_check_names_the_cause(tmp_path):
    outcomes = try_setups({str(seed): generate_setup(seed) for seed in series([10, 17], long=100)}, tmp_path)
    assert list(outcomes.values()).count(UNHEALTHY) <= len(outcomes) // 5, "too few set-ups reach the check"


@needs_namespaces
@pytest.mark.nightly
def test_known_setups_keep_their_outcomes(tmp_path):
    outcomes = try_setups({name: setup for name, (_, setup) in KNOWN_SETUPS.items()}, tmp_path)
    assert outcomes == {name: outcome for name, (outcome, _) in KNOWN_SETUPS.items()}
