"""The table of boots keeps its invariant in any order of responses, moves and messages."""

import random
from collections import Counter
from types import SimpleNamespace

from danube_raft.node.consensus.peers.boot_table import Admission, BootTable, PeerBoot

NODE_ID = 2


def test_any_order_of_calls_accepts_only_responders_with_rising_epochs():
    results = Counter()
    for seed in range(300):
        rng, table, address = random.Random(seed), BootTable(), "a"
        responses, accepted_boots, is_too_old = set(), [(0, 0)], False
        for _ in range(60):
            boot = rng.randint(1, 3), rng.randint(1, 2)
            header = SimpleNamespace(sender=NODE_ID, boot_epoch=boot[0], boot_nonce=boot[1])
            step = rng.choice(["move", "respond", "send", "send", "send"])
            if step == "move":
                address = rng.choice("ab")
            elif step == "respond":
                is_too_old = rng.random() < 0.2
                table.record_responder(NODE_ID, PeerBoot(*boot, address, is_too_old))
                responses.add((boot, address, is_too_old))
            else:
                result = Admission.ADMITTED if table.is_admitted(header, address) else table.admit(header, address)
                results[result] += 1
                if result is Admission.ADMITTED:
                    assert (boot, address, False) in responses, seed
                    assert not is_too_old, seed
                    assert boot == accepted_boots[-1] or boot[0] > accepted_boots[-1][0], seed
                    accepted_boots.append(boot)
    assert min(results[result] for result in Admission) > 50
