"""The parameters that a seed determines before the run: cluster size, node settings and clients.

Many simulations use small windows and caches, so that they reach those limits within seconds. Timeouts are either the
product's defaults or a proportionally faster set.
"""

import random
from dataclasses import replace
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.node.kv_server.service import OWNER_SHARE_DIVISOR

NODES_MAX = 7
SIZES = (1, 2, *9 * (3,), *2 * (4,), *4 * (5,), 6, 7)
"""Sizes of clusters, each as often as it is chosen: with one node or two there is little to find."""


WATCHERS_MAX = 4
SNAPSHOTS_SHARE = 1 / 3
CHANGES_SHARE = 1 / 3
DIGESTS_SHARE = 1 / 4
BARE = 1_000
"""Number of the client without a session."""
WATCHING = 2_000
"""Number of the first client that watches."""
AGAIN = 3_000
"""Clients that write when the faults have ended have numbers from here on."""
OPERATING = 9_000
"""Requests of operators have numbers from here on."""
HOLDING = 8_000
"""Number of the admin that gives and takes keys; the clients that have those follow."""
HOLDERS = 3
SHARING = 7_000
"""Number of the first broker."""
BROKERS = 3
BROKERS_SHARE = 1 / 4
KEEPERS = 3
KEEPERS_SHARE = 1 / 4
DELETE_MAX_KEYS = 4
"""In the worlds with keepers, a delete of more keys takes several revisions.

All keys of the other clients fit into one.
"""
KEYS_SHARE = 1 / 4
KEY_ROOM = 20
"""So many clients have the admin's key where there are keys. They share its places for waiting commands."""
PIONEERING = 6_000
"""Number of the first program that uses what is new."""
PIONEERS = 2
UPDATE_SHARE = 1 / 4
UPDATE_DIGESTS_MS = (200, 1_000, 4_000)
"""The level rises after a digest."""
LOGINS_SHARE = 1 / 3
CROWD = 10_000
"""Number of the first of the tasks that share a store."""
CROWD_SHARE = 1 / 10


class Options(NamedTuple):
    """One world. `nodes` 0: the seed chooses from 1 to `NODES_MAX`, three most often. `seconds`: virtual time with
    faults; the end, without faults, comes on top. `faults`: the numbers of those to make, of all that the seed plans;
    None: all."""

    seed: int
    nodes: int = 0
    seconds: float = 12.0
    faults: tuple[int, ...] | None = None


class Settings(NamedTuple):
    nodes: int
    config: Config
    clients: int
    keys: int
    rate: float
    padding_bytes: int
    drift_ppm: int
    """How much too fast or too slow a node's clock may be."""
    watchers: int
    snapshots: bool
    """Whether nodes make snapshots and forget their logs all the time, and not only when a log has 64 MiB."""
    crowd: int
    """How many tasks share one store; 0: there is no such program."""
    changes: bool = False
    """Whether the members change."""
    keys_for_users: bool = False
    """Whether nodes run with keys, and users lose theirs."""
    brokers: int = 0
    """How many programs coordinate with each other."""
    keepers: int = 0
    """How many programs have mirrors and locks that the store keeps for them."""
    update: bool = False
    """Whether some nodes begin with an older version, and are updated one by one."""
    old_level: int = 1
    """The highest feature level that the older version supports."""
    logins: bool = False
    """Whether clients of the etcd port log in, and lose their passwords and permissions."""

    @property
    def client_numbers(self):
        """Of all clients that there are while there are faults. The tasks of one store share its connections."""
        crowd = (CROWD,) if self.crowd else ()
        brokers = range(SHARING, SHARING + self.brokers)
        pioneers = range(PIONEERING, PIONEERING + PIONEERS) if self.update else ()
        watchers = range(WATCHING, WATCHING + self.watchers)
        return (*range(self.clients), BARE, *watchers, *brokers, *pioneers, *crowd)


def choose(options):
    source = random.Random(f"{options.seed}/settings")
    nodes = options.nodes or source.choice(SIZES)
    # Nobody reads the log lines of a world that is a test.
    config = Config(slow_request_ms=0, space_check_ms=500)
    if source.random() < 0.5:
        config = replace(
            config,
            heartbeat_ms=50,
            election_min_ms=300,
            election_max_ms=600,
            retry_min_ms=20,
            retry_max_ms=100,
        )
    if source.random() < 0.5:
        config = replace(
            config,
            append_max_bytes=source.choice((300, 2_000)),
            log_cache_bytes=source.choice((600, 20_000)),
            read_log_max_bytes=source.choice((400, 5_000)),
            unapplied_max_bytes=source.choice((1_200, 20_000)),
            unacked_write_max_bytes=source.choice((1_000, 20_000)),
            inflight_max_messages=source.choice((1, 3, 64)),
            uncommitted_max_bytes=source.choice((3_000, 1_000_000)),
            waiting_max_commands=source.choice((2, 4, 10_000)),
        )
        if (config.append_max_bytes, config.inflight_max_messages) == (300, 1):
            # One entry per round trip is no faster than the clients write, so a joining node may never catch up (seed
            # 1798264602).
            config = replace(config, inflight_max_messages=2)
    chosen = Settings(
        nodes,
        config,
        clients=source.randint(2, 6),
        keys=source.randint(1, 4),
        rate=source.choice((5.0, 20.0, 40.0, 100.0)),
        padding_bytes=source.choice((0, 0, 200, 3_000)),
        drift_ppm=source.choice((0, 0, 200, 20_000)),
        watchers=source.randint(0, WATCHERS_MAX),
        snapshots=False,
        crowd=0,
    )
    chosen = _with_snapshots(options.seed, chosen._replace(config=_for_watches(source, config)))
    chosen = _with_crowd(options.seed, _with_digests(options.seed, chosen))
    chosen = chosen._replace(changes=random.Random(f"{options.seed}/changes").random() < CHANGES_SHARE)
    if random.Random(f"{options.seed}/brokers").random() < BROKERS_SHARE:
        chosen = chosen._replace(brokers=BROKERS)
    if random.Random(f"{options.seed}/keepers").random() < KEEPERS_SHARE:
        config = replace(chosen.config, delete_max_keys=DELETE_MAX_KEYS)
        chosen = chosen._replace(keepers=KEEPERS, config=config)
    chosen = _with_logins(options.seed, _with_update(options.seed, chosen))
    if random.Random(f"{options.seed}/keys").random() >= KEYS_SHARE:
        return chosen
    room = max(chosen.config.waiting_max_commands, KEY_ROOM * OWNER_SHARE_DIVISOR)
    return chosen._replace(keys_for_users=True, config=replace(chosen.config, waiting_max_commands=room))


def _with_update(seed, settings):
    """In a quarter of all worlds: nodes of two versions."""
    source = random.Random(f"{seed}/update")
    if source.random() >= UPDATE_SHARE:
        return settings
    # Some of its programs go on writing while others end. With a queue of three messages, a mirror would never catch
    # up.
    queue = Config().client_queue_max_messages
    config = replace(settings.config, digest_ms=source.choice(UPDATE_DIGESTS_MS), client_queue_max_messages=queue)
    return settings._replace(update=True, old_level=source.choice((1, 2, 3)), config=config)


def _with_logins(seed, settings):
    """In a third of all worlds: users with passwords.

    They need feature level 3, which the cluster reaches after a digest.
    """
    source = random.Random(f"{seed}/logins")
    if source.random() >= LOGINS_SHARE:
        return settings
    digest_ms = min(settings.config.digest_ms, source.choice(UPDATE_DIGESTS_MS[:2]))
    return settings._replace(logins=True, config=replace(settings.config, digest_ms=digest_ms))


def _with_crowd(seed, settings):
    """In a tenth of all worlds: hundreds of writes in flight at a time, and queues that have room for them."""
    source = random.Random(f"{seed}/crowd")
    if source.random() >= CROWD_SHARE:
        return settings
    usual = Config()
    config = replace(
        settings.config,
        append_max_bytes=usual.append_max_bytes,
        log_cache_bytes=usual.log_cache_bytes,
        read_log_max_bytes=usual.read_log_max_bytes,
        unapplied_max_bytes=usual.unapplied_max_bytes,
        unacked_write_max_bytes=usual.unacked_write_max_bytes,
        uncommitted_max_bytes=usual.uncommitted_max_bytes,
        waiting_max_commands=usual.waiting_max_commands,
        watch_frame_max_bytes=usual.watch_frame_max_bytes,
        client_queue_max_messages=usual.client_queue_max_messages,
    )
    return settings._replace(config=config, crowd=source.choice((100, 250)))


def _with_digests(seed, settings):
    """In a quarter of all worlds, with snapshots or without: the states are compared all the time."""
    source = random.Random(f"{seed}/digests")
    if source.random() >= DIGESTS_SHARE:
        return settings
    return settings._replace(config=replace(settings.config, digest_ms=source.choice((200, 1_000, 4_000))))


def _with_snapshots(seed, settings):
    """In a third of all worlds: snapshots after a few entries, with hardly any log before them, sent in many chunks."""
    source = random.Random(f"{seed}/snapshots")
    if source.random() >= SNAPSHOTS_SHARE:
        return settings
    config = replace(
        settings.config,
        snapshot_log_bytes=source.choice((200, 1_000, 5_000)),
        snapshot_backoff_max_ms=source.choice((10, 100, 700)),
        snapshot_max_ms=source.choice((1_000, 5_000)),
        snapshot_tail_entries=source.choice((0, 2, 20)),
        snapshot_tail_bytes=source.choice((0, 300, 10_000)),
        # Some dozen messages for what the state comes to be.
        snapshot_chunk_bytes=source.choice((200, 1_000, 10_000)) * (1 + settings.padding_bytes // 300),
        snapshot_window_chunks=source.choice((1, 2, 8)),
        snapshot_pin_ms=source.choice((1_000, 3_000, 60_000)),
        snapshot_pin_bytes=source.choice((1_024, 50_000)),
    )
    return settings._replace(config=config, snapshots=True)


def _for_watches(source, config):
    """Limits that watches meet: a history that is soon compacted, frames that split a revision, a short queue."""
    if source.random() < 0.4:
        config = replace(config, history_max_events=source.choice((10, 40, 200)))
    if source.random() < 0.5:
        config = replace(
            config,
            watch_frame_max_bytes=source.choice((200, 1_000)),
            watch_progress_ms=source.choice((200, 2_000)),
            watch_keep_alive_ms=source.choice((6_000, 30_000)),
            client_queue_max_messages=source.choice((3, 10, 1_000)),
        )
    return config
