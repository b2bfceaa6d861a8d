"""The steps of one node that starts on a directory of etcd, before the ordinary start.

The node locks etcd's database, inspects its files, and then obtains the cluster key and bootstraps in a staging
directory, with etcd's members as its seeds. It ends in one of three ways:

    joined              the staging directory becomes the node's store
    failed or stopped   the directory is as it was, and etcd starts on it
    bound               as before, but another node may complete the cluster, so the fence stays and the next start
                        resumes
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import NEVER, Config, is_address, is_loopback, is_same_address, split_address
from danube_raft.config.peer_urls import MemberUrls, first_peer_address, has_peer_url, list_dial_addresses
from danube_raft.errors import ConfigInvalid, Fatal
from danube_raft.etcd.files.member_dir import MemberDirReport, inspect_member_dir, lock_member_dir
from danube_raft.etcd.swap.converter import ConversionTask, Converter
from danube_raft.etcd.swap.etcd_detector import EtcdDetector
from danube_raft.etcd.swap.handler import GUIDE, ConversionBootstrap, expected_members, list_member_urls
from danube_raft.etcd.swap.hasher import Hasher
from danube_raft.etcd.swap.offer import Offer
from danube_raft.etcd.swap.restores import count_optional_members
from danube_raft.node.boot import read_node_keys
from danube_raft.node.key_delivery.listeners import is_etcd_running
from danube_raft.node.memory_budget import apply_limit_setting
from danube_raft.node.system.host import read_memory_limit
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.node.transport.loop import Loop
from danube_raft.node.transport.peers import bootstrap_endpoints
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.disk_space import free_bytes
from danube_raft.storage.files import convert_os_errors
from danube_raft.wire.credentials import ClusterKey

log = logging.getLogger("danube_raft.conversion")


class StartContext(NamedTuple):
    """What the conversion needs from the start of the node."""

    stop_descriptors: tuple[int, ...]
    provide_cluster_keys: Callable[
        [Config, DataDir, tuple[int, ...], MemberUrls, int], AbstractContextManager[tuple[ClusterKey, ...] | None]
    ]
    show_wait_reason: Callable[[Callable[[], str]], None]


def convert_data_dir(config: Config, data_dir: ConvertedDir, context: StartContext) -> bool:
    """Convert the locked directory. Returns False if the node was stopped first. Raises Fatal."""
    try:
        if data_dir.open_staging_dir():
            with ExitStack() as etcd_lock:
                log.info("inspecting etcd's data in %s", data_dir.member_dir)
                with convert_os_errors(data_dir.member_dir, "read"):
                    etcd_lock.enter_context(lock_member_dir(data_dir.member_dir))
                    report = inspect_member_dir(data_dir.member_dir, data_dir.wal_dir)
                if not _join_converted_cluster(config, data_dir, report, context):
                    data_dir.roll_back()
                    return False
    except Fatal as error:
        if data_dir.roll_back():
            outcome = "Nothing was changed, and etcd can start on the directory"
        else:
            outcome = f"etcd's files are intact; {GUIDE} shows how to return to etcd"
        raise type(error)(
            f"cannot convert etcd's data in {data_dir.path}: {error.message.removesuffix('.')}. {outcome}"
        ) from None

    if data_dir.store.has_log():
        log.warning(
            "etcd's data replaces the store %s, which is kept under a numbered name; its later writes are not served",
            data_dir.store.path,
        )
    data_dir.install()
    log.info("this node has replaced its etcd member, whose files are kept in %s", data_dir.member_dir)
    return True


def _join_converted_cluster(
    config: Config, data_dir: ConvertedDir, report: MemberDirReport, context: StartContext
) -> bool:
    staging_dir = data_dir.staging_dir
    other_addresses = list_other_addresses(config, report)
    config = replace(
        config, data_dir=str(staging_dir.path), seed_nodes=(config.raft_address, *other_addresses), may_bootstrap=True
    )

    staging_dir.load_or_create_identity(secrets.randbelow)
    member_urls = list_member_urls(report)
    dial_addresses = [each for address in other_addresses for each in list_dial_addresses(address, member_urls)]
    optional_count = count_optional_members(report)

    with closing(EtcdDetector(dial_addresses, partial(is_etcd_running, config), optional_count)) as detector:
        context = context._replace(stop_descriptors=(*context.stop_descriptors, detector.descriptor))
        with context.provide_cluster_keys(
            config, staging_dir, context.stop_descriptors, member_urls, optional_count
        ) as keys:
            if keys is not None and _bootstrap(config, data_dir, report, keys, context):
                return True
        if detector.etcd_address:
            raise ConfigInvalid(
                f"etcd is still running at {detector.etcd_address}. A rolling swap is impossible, because etcd and "
                "danube-raft cannot replicate to each other, and the data is complete only when no member accepts "
                "writes. Stop etcd on all members first, and then start danube-raft on all of them"
            )
    return False


def list_other_addresses(config: Config, report: MemberDirReport) -> tuple[str, ...]:
    """Return the addresses of the other members that must respond. Raises ConfigInvalid."""
    own_urls = [url for member in report.members if member.member_id == report.member_id for url in member.peer_urls]
    # With etcd's flags, the scheme of a member's URLs decides whether its node uses TLS.
    own_schemes = _list_schemes(own_urls) if config.etcd_peer_urls and not config.cluster_key_file else set()

    addresses = []
    for member in expected_members(report.members, report):
        if member.member_id != report.member_id:
            address = first_peer_address(member.peer_urls)
            if not is_address(address):
                raise ConfigInvalid(
                    f"member {member.label} has no usable peer URL ({', '.join(member.peer_urls)}): start etcd, and "
                    "set a URL with its host and port with `etcdctl member update`"
                )
            if own_schemes and own_schemes.isdisjoint(_list_schemes(member.peer_urls)):
                raise ConfigInvalid(
                    f"member {member.label} has the peer URL {member.peer_urls[0]}, but this member has {own_urls[0]}. "
                    "The peer URLs of all members must have the same scheme: while etcd runs, change the URLs with "
                    "`etcdctl member update`, and restart that member with matching listen URLs"
                )
            addresses.append(address)

    is_routable = is_address(config.raft_address) and not is_loopback(split_address("", config.raft_address)[0])
    if addresses and own_urls and not is_routable and not has_peer_url(own_urls, config.raft_address):
        raise ConfigInvalid(
            f"this node advertises {config.raft_address}, but the other members know it as {own_urls[0]}: set "
            "raft_advertise accordingly"
        )
    return tuple(address for address in dict.fromkeys(addresses) if not is_same_address(address, config.raft_address))


def _list_schemes(urls: Iterable[str]) -> set[str]:
    return {url.partition(":")[0].lower() for url in urls}


def _bootstrap(
    config: Config, data_dir: ConvertedDir, report: MemberDirReport, keys: tuple[ClusterKey, ...], context: StartContext
) -> bool:
    staging_dir = data_dir.staging_dir
    database_path = data_dir.member_dir / "snap" / report.database_name

    def start_converter(task: ConversionTask) -> Converter:
        task = task._replace(database_path=str(database_path), store_path=str(staging_dir.store_path))
        return Converter(task._replace(quota_bytes=config.quota_bytes, max_request_bytes=config.max_request_bytes))

    handler = ConversionBootstrap(
        config,
        staging_dir,
        create_offer(config, database_path, report, apply_limit_setting(config, read_memory_limit())),
        lambda revision_ranges: Hasher(database_path, revision_ranges),
        start_converter,
        secrets.randbelow,
        lambda: time.time_ns() // 1_000_000,
    )

    context.show_wait_reason(lambda: handler.wait_reason)
    node_keys = read_node_keys(keys, staging_dir)
    with closing(handler), bootstrap_endpoints(config, node_keys, list_member_urls(report)) as endpoints:
        Loop(handler, endpoints, config, context.stop_descriptors).run()
    if handler.error is not None:
        raise handler.error
    return handler.done


def create_offer(
    config: Config, database_path: Path, report: MemberDirReport, memory_limit: MemoryLimit | None
) -> Offer:
    """Describe this member's data and limits. Raises Fatal."""
    with convert_os_errors(database_path, "read"):
        database_bytes = database_path.stat().st_size
    return Offer(
        packed_report=report.pack(),
        database_bytes=database_bytes,
        memory_limit_bytes=NEVER if memory_limit is None else memory_limit.limit_bytes,
        spare_disk_bytes=free_bytes(database_path.parent) - config.low_space_bytes,
        can_enable_auth=not config.is_exposed,
    )
