"""The parameters that a seed determines before the run: cluster size, node settings and clients.

Many simulations use small windows and caches, so that they reach those limits within seconds. Timeouts are either the
product's defaults or a proportionally faster set.
"""

import random
from dataclasses import replace
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.node.kv_server.clients.queues import OWNER_SHARE_DIVISOR

MAX_NODES = 7
CLUSTER_SIZES = (1, 2, *9 * (3,), *2 * (4,), *4 * (5,), 6, 7)
"""Cluster sizes, repeated according to their weight. Clusters of one or two nodes expose few bugs."""


MAX_WATCHERS = 4
FREQUENT_SNAPSHOTS_CHANCE = 1 / 3
MEMBER_CHANGES_CHANCE = 1 / 3
FREQUENT_DIGESTS_CHANCE = 1 / 4
SESSIONLESS_CLIENT_NUMBER = 1_000
"""The number of the client without a session. The constants below assign a range of numbers to each workload."""
FIRST_WATCHER_NUMBER = 2_000
"""The number of the first watcher."""
FIRST_LIVENESS_CLIENT_NUMBER = 3_000
"""The number of the first client that writes after the faults have ended."""
FIRST_OPERATOR_CLIENT_NUMBER = 9_000
"""The number of the first operator that requests a membership change."""
REVOKING_ADMIN_CLIENT_NUMBER = 8_000
"""The number of the admin that revokes access keys. The key owners have the following numbers."""
ACCESS_KEY_OWNER_COUNT = 3
FIRST_BROKER_CLIENT_NUMBER = 7_000
"""Number of the first broker."""
BROKER_COUNT = 3
BROKER_WORKLOAD_CHANCE = 1 / 4
ASYNC_STORE_COUNT = 3
ASYNC_STORE_WORKLOAD_CHANCE = 1 / 4
MAX_DELETE_KEYS = 4
"""In simulations with async stores, a delete of more keys takes several revisions. Other workloads stay below it."""
AUTH_ENABLED_CHANCE = 1 / 4
CLIENTS_PER_ADMIN_KEY = 20
"""The number of clients that use the admin's access key, and therefore share its limit on waiting commands."""
FIRST_FEATURE_CLIENT_NUMBER = 6_000
"""The number of the first client of `feature_level_workload.py`."""
FEATURE_LEVEL_CLIENT_COUNT = 2
UPGRADE_CHANCE = 1 / 4
UPGRADE_DIGEST_INTERVALS_MS = (200, 1_000, 4_000)
"""Short digest intervals, because the feature level rises only after a digest."""
LOGIN_WORKLOAD_CHANCE = 1 / 3
QUOTA_WORKLOAD_CHANCE = 1 / 3
FIRST_CONCURRENT_TASK_NUMBER = 10_000
"""The number of the first task of the concurrent workload."""
CONCURRENT_TASKS_CHANCE = 1 / 10


class Options(NamedTuple):
    """The inputs that determine a simulation.

    With `nodes` 0, the seed chooses the cluster size. `seconds` is the virtual duration of the fault phase, which the
    liveness phase follows. `faults` selects planned faults by number, and None selects all.
    """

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
    """The maximum drift of a node's monotonic clock, in parts per million."""
    watchers: int
    snapshots: bool
    """Whether nodes take snapshots and purge their logs after every few entries."""
    concurrent_tasks: int
    """The number of tasks in the concurrent workload, or 0."""
    member_changes: bool = False
    """Whether the membership changes."""
    access_keys: bool = False
    """Whether authentication is enabled, and an admin revokes access keys."""
    brokers: int = 0
    """The number of applications that coordinate through transactions, leases and locks."""
    async_stores: int = 0
    """The number of applications that use the real store's mirrors and locks."""
    rolling_upgrade: bool = False
    """Whether some nodes start with an older version, and are upgraded one at a time."""
    logins: bool = False
    """Whether clients of the etcd port log in, and lose their passwords and permissions."""
    quota_changes: bool = False
    """Whether an admin changes the quota. Never with `logins`, whose check predicts the result of every write."""

    @property
    def client_numbers(self):
        """The clients that a partition can affect. The concurrent tasks share connections, and count as one client."""
        concurrent_tasks = (FIRST_CONCURRENT_TASK_NUMBER,) if self.concurrent_tasks else ()
        brokers = range(FIRST_BROKER_CLIENT_NUMBER, FIRST_BROKER_CLIENT_NUMBER + self.brokers)
        feature_clients = (
            range(FIRST_FEATURE_CLIENT_NUMBER, FIRST_FEATURE_CLIENT_NUMBER + FEATURE_LEVEL_CLIENT_COUNT)
            if self.rolling_upgrade
            else ()
        )
        watchers = range(FIRST_WATCHER_NUMBER, FIRST_WATCHER_NUMBER + self.watchers)
        return (
            *range(self.clients),
            SESSIONLESS_CLIENT_NUMBER,
            *watchers,
            *brokers,
            *feature_clients,
            *concurrent_tasks,
        )


def choose_settings(options):
    rng = random.Random(f"{options.seed}/settings")
    nodes = options.nodes or rng.choice(CLUSTER_SIZES)
    # Disable the slow-request log, which no check reads.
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
        watchers=rng.randint(0, MAX_WATCHERS),
        snapshots=False,
        concurrent_tasks=0,
    )
    settings = _with_snapshots(options.seed, settings._replace(config=_with_watch_limits(rng, config)))
    settings = _with_concurrent_tasks(options.seed, _with_digests(options.seed, settings))
    settings = settings._replace(
        member_changes=random.Random(f"{options.seed}/changes").random() < MEMBER_CHANGES_CHANCE
    )
    if random.Random(f"{options.seed}/brokers").random() < BROKER_WORKLOAD_CHANCE:
        settings = settings._replace(brokers=BROKER_COUNT)
    if random.Random(f"{options.seed}/keepers").random() < ASYNC_STORE_WORKLOAD_CHANCE:
        config = replace(settings.config, delete_max_keys=MAX_DELETE_KEYS)
        settings = settings._replace(async_stores=ASYNC_STORE_COUNT, config=config)
    settings = _with_logins(options.seed, _with_rolling_upgrade(options.seed, settings))
    if not settings.logins and random.Random(f"{options.seed}/quota").random() < QUOTA_WORKLOAD_CHANCE:
        settings = settings._replace(quota_changes=True)
    if random.Random(f"{options.seed}/keys").random() >= AUTH_ENABLED_CHANCE:
        return settings
    max_waiting_commands = max(settings.config.waiting_max_commands, CLIENTS_PER_ADMIN_KEY * OWNER_SHARE_DIVISOR)
    return settings._replace(
        access_keys=True, config=replace(settings.config, waiting_max_commands=max_waiting_commands)
    )


def _with_rolling_upgrade(seed, settings):
    """Enable a rolling upgrade for some seeds."""
    rng = random.Random(f"{seed}/update")
    if rng.random() >= UPGRADE_CHANCE:
        return settings
    # Some clients keep writing while the mirrors finish. With a queue of three messages, a mirror would never catch up.
    client_queue_limit = Config().client_queue_max_messages
    config = replace(
        settings.config, digest_ms=rng.choice(UPGRADE_DIGEST_INTERVALS_MS), client_queue_max_messages=client_queue_limit
    )
    return settings._replace(rolling_upgrade=True, config=config)


def _with_logins(seed, settings):
    """Enable logins for some seeds."""
    rng = random.Random(f"{seed}/logins")
    if rng.random() >= LOGIN_WORKLOAD_CHANCE:
        return settings
    digest_interval_ms = min(settings.config.digest_ms, rng.choice(UPGRADE_DIGEST_INTERVALS_MS[:2]))
    return settings._replace(logins=True, config=replace(settings.config, digest_ms=digest_interval_ms))


def _with_concurrent_tasks(seed, settings):
    """Enable the concurrent workload for some seeds, with queues that can hold hundreds of writes."""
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
    """Enable frequent digests for some seeds."""
    rng = random.Random(f"{seed}/digests")
    if rng.random() >= FREQUENT_DIGESTS_CHANCE:
        return settings
    return settings._replace(config=replace(settings.config, digest_ms=rng.choice((200, 1_000, 4_000))))


def _with_snapshots(seed, settings):
    """Enable frequent snapshots for some seeds, with little retained log and many chunks per transfer."""
    rng = random.Random(f"{seed}/snapshots")
    if rng.random() >= FREQUENT_SNAPSHOTS_CHANCE:
        return settings
    config = replace(
        settings.config,
        snapshot_log_bytes=rng.choice((200, 1_000, 5_000)),
        snapshot_backoff_max_ms=rng.choice((10, 100, 700)),
        snapshot_max_ms=rng.choice((1_000, 5_000)),
        snapshot_tail_entries=rng.choice((0, 2, 20)),
        snapshot_tail_bytes=rng.choice((0, 300, 10_000)),
        # Scale the chunks with the values, so that a typical state takes a few dozen chunks.
        snapshot_chunk_bytes=rng.choice((200, 1_000, 10_000)) * (1 + settings.padding_bytes // 300),
        snapshot_window_chunks=rng.choice((1, 2, 8)),
        snapshot_pin_ms=rng.choice((1_000, 3_000, 60_000)),
        snapshot_pin_bytes=rng.choice((1_024, 50_000)),
    )
    return settings._replace(config=config, snapshots=True)


def _with_watch_limits(rng, config):
    """Sometimes choose limits that watches reach: a short history, small frames and a short client queue."""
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
