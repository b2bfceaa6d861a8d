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
CLUSTER_SIZES = (1, 2, *9 * (3,), *2 * (4,), *4 * (5,), 6, 7)
"""Sizes of clusters, each as often as it is chosen: with one node or two there is little to find."""


WATCHERS_MAX = 4
SNAPSHOTS_CHANCE = 1 / 3
MEMBER_CHANGES_CHANCE = 1 / 3
DIGESTS_CHANCE = 1 / 4
SESSIONLESS_CLIENT = 1_000
"""Number of the client without a session."""
FIRST_WATCHER = 2_000
"""Number of the first client that watches."""
FIRST_LIVENESS_CLIENT = 3_000
"""Clients that write when the faults have ended have numbers from here on."""
FIRST_OPERATOR = 9_000
"""Requests of operators have numbers from here on."""
REVOKING_ADMIN = 8_000
"""Number of the admin that gives and takes keys; the clients that have those follow."""
KEY_OWNER_COUNT = 3
FIRST_BROKER = 7_000
"""Number of the first broker."""
BROKER_COUNT = 3
BROKERS_CHANCE = 1 / 4
ASYNC_STORE_COUNT = 3
ASYNC_STORES_CHANCE = 1 / 4
DELETE_MAX_KEYS = 4
"""In the worlds with keepers, a delete of more keys takes several revisions.

All keys of the other clients fit into one.
"""
ACCESS_KEYS_CHANCE = 1 / 4
CLIENTS_PER_ADMIN_KEY = 20
"""So many clients have the admin's key where there are keys. They share its places for waiting commands."""
FIRST_FEATURE_CLIENT = 6_000
"""Number of the first program that uses what is new."""
FEATURE_CLIENT_COUNT = 2
UPGRADE_CHANCE = 1 / 4
UPGRADE_DIGEST_INTERVALS_MS = (200, 1_000, 4_000)
"""The level rises after a digest."""
LOGINS_CHANCE = 1 / 3
FIRST_CONCURRENT_TASK = 10_000
"""Number of the first of the tasks that share a store."""
CONCURRENT_TASKS_CHANCE = 1 / 10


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
    operations_per_s: float
    padding_bytes: int
    drift_ppm: int
    """How much too fast or too slow a node's clock may be."""
    watchers: int
    snapshots: bool
    """Whether nodes make snapshots and forget their logs all the time, and not only when a log has 64 MiB."""
    concurrent_tasks: int
    """How many tasks share one store; 0: there is no such program."""
    member_changes: bool = False
    """Whether the members change."""
    access_keys: bool = False
    """Whether nodes run with keys, and users lose theirs."""
    brokers: int = 0
    """How many programs coordinate with each other."""
    async_stores: int = 0
    """How many programs have mirrors and locks that the store keeps for them."""
    rolling_upgrade: bool = False
    """Whether some nodes begin with an older version, and are updated one by one."""
    old_feature_level: int = 1
    """The highest feature level that the older version supports."""
    logins: bool = False
    """Whether clients of the etcd port log in, and lose their passwords and permissions."""

    @property
    def client_numbers(self):
        """Of all clients that there are while there are faults. The tasks of one store share its connections."""
        concurrent_tasks = (FIRST_CONCURRENT_TASK,) if self.concurrent_tasks else ()
        brokers = range(FIRST_BROKER, FIRST_BROKER + self.brokers)
        feature_clients = (
            range(FIRST_FEATURE_CLIENT, FIRST_FEATURE_CLIENT + FEATURE_CLIENT_COUNT) if self.rolling_upgrade else ()
        )
        watchers = range(FIRST_WATCHER, FIRST_WATCHER + self.watchers)
        return (*range(self.clients), SESSIONLESS_CLIENT, *watchers, *brokers, *feature_clients, *concurrent_tasks)


def choose_settings(options):
    rng = random.Random(f"{options.seed}/settings")
    nodes = options.nodes or rng.choice(CLUSTER_SIZES)
    # Nobody reads the log lines of a world that is a test.
    config = Config(slow_request_ms=0, space_check_ms=500)
    if rng.random() < 0.5:
        config = replace(
            config,
            heartbeat_ms=50,
            election_min_ms=300,
            election_max_ms=600,
            retry_min_ms=20,
            retry_max_ms=100,
        )
    if rng.random() < 0.5:
        config = replace(
            config,
            append_max_bytes=rng.choice((300, 2_000)),
            log_cache_bytes=rng.choice((600, 20_000)),
            read_log_max_bytes=rng.choice((400, 5_000)),
            unapplied_max_bytes=rng.choice((1_200, 20_000)),
            unacked_write_max_bytes=rng.choice((1_000, 20_000)),
            inflight_max_messages=rng.choice((1, 3, 64)),
            uncommitted_max_bytes=rng.choice((3_000, 1_000_000)),
            waiting_max_commands=rng.choice((2, 4, 10_000)),
        )
        if (config.append_max_bytes, config.inflight_max_messages) == (300, 1):
            # One entry per round trip is no faster than the clients write, so a joining node may never catch up (seed
            # 1798264602).
            config = replace(config, inflight_max_messages=2)
    settings = Settings(
        nodes,
        config,
        clients=rng.randint(2, 6),
        keys=rng.randint(1, 4),
        operations_per_s=rng.choice((5.0, 20.0, 40.0, 100.0)),
        padding_bytes=rng.choice((0, 0, 200, 3_000)),
        drift_ppm=rng.choice((0, 0, 200, 20_000)),
        watchers=rng.randint(0, WATCHERS_MAX),
        snapshots=False,
        concurrent_tasks=0,
    )
    settings = _with_snapshots(options.seed, settings._replace(config=_with_watch_limits(rng, config)))
    settings = _with_concurrent_tasks(options.seed, _with_digests(options.seed, settings))
    settings = settings._replace(
        member_changes=random.Random(f"{options.seed}/changes").random() < MEMBER_CHANGES_CHANCE
    )
    if random.Random(f"{options.seed}/brokers").random() < BROKERS_CHANCE:
        settings = settings._replace(brokers=BROKER_COUNT)
    if random.Random(f"{options.seed}/keepers").random() < ASYNC_STORES_CHANCE:
        config = replace(settings.config, delete_max_keys=DELETE_MAX_KEYS)
        settings = settings._replace(async_stores=ASYNC_STORE_COUNT, config=config)
    settings = _with_logins(options.seed, _with_rolling_upgrade(options.seed, settings))
    if random.Random(f"{options.seed}/keys").random() >= ACCESS_KEYS_CHANCE:
        return settings
    max_commands = max(settings.config.waiting_max_commands, CLIENTS_PER_ADMIN_KEY * OWNER_SHARE_DIVISOR)
    return settings._replace(access_keys=True, config=replace(settings.config, waiting_max_commands=max_commands))


def _with_rolling_upgrade(seed, settings):
    """In a quarter of all worlds: nodes of two versions."""
    rng = random.Random(f"{seed}/update")
    if rng.random() >= UPGRADE_CHANCE:
        return settings
    # Some of its programs go on writing while others end. With a queue of three messages, a mirror would never catch
    # up.
    queue_limit = Config().client_queue_max_messages
    config = replace(
        settings.config, digest_ms=rng.choice(UPGRADE_DIGEST_INTERVALS_MS), client_queue_max_messages=queue_limit
    )
    return settings._replace(rolling_upgrade=True, old_feature_level=rng.choice((1, 2, 3)), config=config)


def _with_logins(seed, settings):
    """In a third of all worlds: users with passwords.

    They need feature level 3, which the cluster reaches after a digest.
    """
    rng = random.Random(f"{seed}/logins")
    if rng.random() >= LOGINS_CHANCE:
        return settings
    digest_ms = min(settings.config.digest_ms, rng.choice(UPGRADE_DIGEST_INTERVALS_MS[:2]))
    return settings._replace(logins=True, config=replace(settings.config, digest_ms=digest_ms))


def _with_concurrent_tasks(seed, settings):
    """In a tenth of all worlds: hundreds of writes in flight at a time, and queues that have room for them."""
    rng = random.Random(f"{seed}/crowd")
    if rng.random() >= CONCURRENT_TASKS_CHANCE:
        return settings
    defaults = Config()
    config = replace(
        settings.config,
        append_max_bytes=defaults.append_max_bytes,
        log_cache_bytes=defaults.log_cache_bytes,
        read_log_max_bytes=defaults.read_log_max_bytes,
        unapplied_max_bytes=defaults.unapplied_max_bytes,
        unacked_write_max_bytes=defaults.unacked_write_max_bytes,
        uncommitted_max_bytes=defaults.uncommitted_max_bytes,
        waiting_max_commands=defaults.waiting_max_commands,
        watch_frame_max_bytes=defaults.watch_frame_max_bytes,
        client_queue_max_messages=defaults.client_queue_max_messages,
    )
    return settings._replace(config=config, concurrent_tasks=rng.choice((100, 250)))


def _with_digests(seed, settings):
    """In a quarter of all worlds, with snapshots or without: the states are compared all the time."""
    rng = random.Random(f"{seed}/digests")
    if rng.random() >= DIGESTS_CHANCE:
        return settings
    return settings._replace(config=replace(settings.config, digest_ms=rng.choice((200, 1_000, 4_000))))


def _with_snapshots(seed, settings):
    """In a third of all worlds: snapshots after a few entries, with hardly any log before them, sent in many chunks."""
    rng = random.Random(f"{seed}/snapshots")
    if rng.random() >= SNAPSHOTS_CHANCE:
        return settings
    config = replace(
        settings.config,
        snapshot_log_bytes=rng.choice((200, 1_000, 5_000)),
        snapshot_backoff_max_ms=rng.choice((10, 100, 700)),
        snapshot_max_ms=rng.choice((1_000, 5_000)),
        snapshot_tail_entries=rng.choice((0, 2, 20)),
        snapshot_tail_bytes=rng.choice((0, 300, 10_000)),
        # Some dozen messages for what the state comes to be.
        snapshot_chunk_bytes=rng.choice((200, 1_000, 10_000)) * (1 + settings.padding_bytes // 300),
        snapshot_window_chunks=rng.choice((1, 2, 8)),
        snapshot_pin_ms=rng.choice((1_000, 3_000, 60_000)),
        snapshot_pin_bytes=rng.choice((1_024, 50_000)),
    )
    return settings._replace(config=config, snapshots=True)


def _with_watch_limits(rng, config):
    """Limits that watches meet: a history that is soon compacted, frames that split a revision, a short queue."""
    if rng.random() < 0.4:
        config = replace(config, history_max_events=rng.choice((10, 40, 200)))
    if rng.random() < 0.5:
        config = replace(
            config,
            watch_frame_max_bytes=rng.choice((200, 1_000)),
            watch_progress_ms=rng.choice((200, 2_000)),
            watch_keep_alive_ms=rng.choice((6_000, 30_000)),
            client_queue_max_messages=rng.choice((3, 10, 1_000)),
        )
    return config
