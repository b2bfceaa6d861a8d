"""Node startup: from a data directory to running processes.

1. `locked_data_dir` locks the data directory and assigns a new node its ID. It rejects an exposed node if
   authentication is enabled, and a new store in a data directory of etcd.
2. `provide_cluster_keys` waits for the cluster key, if peer certificates deliver it (`key_delivery/`).
3. `ensure_cluster` determines the node's cluster. Once the node belongs to a cluster, the identity on disk is
   authoritative and the seeds are merely addresses to query. A new node without seeds becomes a single-node cluster: it
   picks a random cluster ID, and consensus writes the first configuration to the empty log. A new node with seeds goes
   through the bootstrap phase (`node/bootstrap/handler.py`). A restored node first queries its seeds for another
   restore of its backup (`node/bootstrap/restored.py`).
4. The supervisor starts the three core processes, and restarts them when one fails.

With `convert_etcd_data`, the store is in etcd's directory `member`, where etcd can no longer start
(`storage/converted_dir.py`). A node that finds etcd's data there first runs steps 1 to 3 in a staging directory
(`etcd/swap/`).

The functions named `check_…` and `resolve_config` change nothing. An optional feature is a context manager that does
nothing unless its setting is set.

Every step can be interrupted at any point; the next start repeats it.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from danube_raft import errors
from danube_raft.config import Config, split_listen_address, unknown_variable_warnings
from danube_raft.config.address_warnings import list_address_warnings
from danube_raft.config.addresses import is_loopback, is_on_this_host
from danube_raft.config.etcd_urls import LISTEN_SETTINGS, make_socket_paths_absolute
from danube_raft.config.native_ports import has_other_seeds
from danube_raft.config.peer_urls import MemberUrls, check_can_start_empty
from danube_raft.config.values import PATH_SETTINGS, is_url
from danube_raft.errors import ConfigInvalid
from danube_raft.net import bind_tcp_socket
from danube_raft.node.boot import read_cluster_keys, read_node_keys
from danube_raft.node.bootstrap.handler import Bootstrap
from danube_raft.node.bootstrap.restored import RestoredBootstrap
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.memory_budget import apply_limit_setting, fit_settings_to_memory
from danube_raft.node.readiness import OUT_OF_MEMORY_REMEDY
from danube_raft.node.rejoin import ensure_identity
from danube_raft.node.supervisor.backup_worker import check_backup_settings
from danube_raft.node.supervisor.backups import schedule_backups
from danube_raft.node.supervisor.http_port import serve_health
from danube_raft.node.supervisor.supervisor import Supervisor
from danube_raft.node.supervisor.systemd import Systemd
from danube_raft.node.supervisor.view import BOOTSTRAPPING, NodeView
from danube_raft.node.system import logs
from danube_raft.node.system.child_process import ERROR, WARNING, read_request, send_message, send_request, start_child
from danube_raft.node.system.clocks import wall_clock_ms
from danube_raft.node.system.container_layer import is_on_container_layer
from danube_raft.node.system.fork_server import ForkServer
from danube_raft.node.system.host import read_memory_limit
from danube_raft.node.system.inherited import reset_inherited_state
from danube_raft.node.system.orphans import start_orphan_reaper
from danube_raft.node.system.output import child_stderr_fd, relay_standard_streams
from danube_raft.node.system.signals import StopRequest
from danube_raft.node.system.syscall_filter import check_syscall_filter
from danube_raft.node.system.unused_signals import ignore_unused_signals
from danube_raft.node.transport.authenticator import check_libzmq
from danube_raft.node.transport.client_port import resolve_listen_address
from danube_raft.node.transport.first_start import FirstStart
from danube_raft.node.transport.loop import Loop
from danube_raft.node.transport.origin_tag import compute_origin_tag
from danube_raft.node.transport.peers import bootstrap_endpoints
from danube_raft.storage.auth_marker import AuthMarker
from danube_raft.storage.cluster_key_file import has_delivered_keys
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.data_dir import NODE_ID_LIMIT, DataDir, locate_store
from danube_raft.storage.secret_files import repair_secret_files
from danube_raft.version import __version__, describe_interpreter
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.local import KeyRecipients

DATA_DIR_LOCK_WAIT_MS = 10_000
"""How long a new start waits for the lock, which the children of a killed supervisor hold until they detect its death.

On a busy machine, that can take seconds."""

CORE_PROCESS_MODULES = (
    "danube_raft.launch.process",
    "danube_raft.node.log_writer.handler",
    "danube_raft.node.consensus.handler",
    "danube_raft.node.kv_server.handler",
    "danube_raft.node.transport.peer_query",
    "danube_raft.storage.log_store",
    "encodings.idna",  # for `getaddrinfo`
)
ETCD_PROCESS_MODULES = ("danube_raft.etcd.api.process",)
"""The fork server imports these modules once for all processes."""

log = logging.getLogger("danube_raft.bootstrap")


def resolve_config(config: Config, umask: int) -> Config:
    """Return the settings that the node runs with. Paths become absolute, because it changes its working directory."""
    paths: dict[str, Any] = {}
    for name in PATH_SETTINGS:
        path = getattr(config, name)
        if path and not (name == "backup_dir" and is_url(path)):
            paths[name] = str(Path(path).absolute())
    paths |= {name: make_socket_paths_absolute(config.parse_etcd_urls(name)) for name in LISTEN_SETTINGS}

    socket_mode = config.etcd_socket_mode or f"{0o777 & ~umask:03o}"
    config = replace(config, etcd_socket_mode=socket_mode, **paths)
    return fit_settings_to_memory(config, apply_limit_setting(config, read_memory_limit()))


def check_prerequisites(config: Config) -> None:
    """Raise Fatal if the installation lacks something that the settings require."""
    check_libzmq()
    check_backup_settings(config)


def check_data_dir(config: Config, data_dir: DataDir) -> None:
    """Raise Fatal if the node must not use the directory. This precedes the lock, which would create files in it."""
    etcd_member_dir = data_dir.etcd_member_dir()
    ConvertedDir(config.data_dir).check_can_serve()
    if etcd_member_dir is not None and data_dir.is_new():
        raise data_dir.etcd_data_error(etcd_member_dir)
    if config.expect_data:
        data_dir.check_has_data()


def check_store(config: Config, data_dir: DataDir) -> None:
    """Raise Fatal if the directory has only etcd's data, or if the node would expose a store with authentication."""
    if (etcd_member_dir := data_dir.etcd_member_dir()) is not None:
        if not data_dir.has_store():
            raise data_dir.etcd_data_error(etcd_member_dir)
        log.warning(
            "%s holds the data of etcd, which this node does not use: it serves only its own store. To convert "
            "etcd's data, run `danube-raft node recover --from` with a new data directory. Otherwise, move it away",
            etcd_member_dir,
        )
    auth_marker = AuthMarker(data_dir.path)
    if config.is_exposed and auth_marker.read():
        raise auth_marker.exposed_without_auth_error()


@contextmanager
def locked_data_dir(config: Config, inheritable: bool) -> Iterator[DataDir]:
    """Lock the data directory, ensure that it has an identity, and yield it. Raises Fatal if it is unusable.

    If `inheritable` is true, child processes inherit the lock.
    """
    data_dir = DataDir(locate_store(config.data_dir))
    check_data_dir(config, data_dir)

    data_dir.acquire(config.raft_address, config.client_address, wait_ms=DATA_DIR_LOCK_WAIT_MS, inheritable=inheritable)
    try:
        check_store(config, data_dir)
        for warning in repair_secret_files(Path(config.data_dir), (getattr(config, name) for name in PATH_SETTINGS)):
            log.warning("%s", warning)
        if is_on_container_layer(config.data_dir):
            log.warning(
                "the data directory %s is on the container's writable layer, which is deleted with the container: "
                "keep it on a volume",
                config.data_dir,
            )

        ensure_identity(config, data_dir)
        yield data_dir
    finally:
        data_dir.release()


def _may_have_siblings(config: Config, data_dir: DataDir) -> bool:
    return has_other_seeds(config) and bool(data_dir.read_undecided_restore().backup_id)


@contextmanager
def open_first_start(config: Config, data_dir: DataDir, member_urls: MemberUrls = ()) -> Iterator[FirstStart]:
    """Open the Raft port and probe the seeds, if the node is restored and has not served yet. Raises Fatal."""
    with closing(FirstStart()) as first_start:
        if _may_have_siblings(config, data_dir):
            configuration = data_dir.read_undecided_restore()
            origin_tag = compute_origin_tag(configuration.source_cluster_id, configuration.backup_id)
            first_start.open(config, member_urls, origin_tag)
        yield first_start


@contextmanager
def provide_cluster_keys(
    config: Config,
    data_dir: DataDir,
    stop_descriptors: tuple[int, ...],
    member_urls: MemberUrls,
    optional_node_count: int,
    known_keys: tuple[ClusterKey, ...],
    list_recipients: Callable[[], KeyRecipients | None],
    view: NodeView | None = None,
    first_start: FirstStart | None = None,
) -> Iterator[tuple[ClusterKey, ...] | None]:
    """Yield the node's cluster keys, or None if one of `stop_descriptors` became readable first. Raises Fatal.

    Without key delivery, they are `known_keys`. With it, the node waits for them and then delivers them to others.
    A new key does not wait for `optional_node_count` of the seeds.
    """
    if not config.has_key_delivery:
        if not known_keys and has_delivered_keys(Path(config.data_dir)):
            log.warning(
                "this node ran with peer certificates, but raft_cert_file is not set: it cannot communicate with "
                "nodes that still use them. Set raft_cert_file again, or restart all nodes without it and delete "
                "cluster.key from their data directories"
            )
        if config.etcd_cert_file:
            from danube_raft.node.certificate_check import check_certificates  # noqa: PLC0415 -- it imports ssl

            check_certificates(config, needs_peers=False)
        yield known_keys
        return

    from danube_raft.node.key_delivery.provision import start_key_delivery  # noqa: PLC0415 -- it imports ssl

    status_view = view or NodeView()

    def show_wait_reason(reason: str) -> None:
        status_view.wait_reason = lambda: reason

    sender = start_key_delivery(
        config,
        data_dir,
        stop_descriptors,
        list_recipients,
        show_wait_reason,
        member_urls,
        optional_node_count,
        first_start,
    )
    if sender is None:
        yield None
        return
    status_view.key_delivery_status = sender.report
    with closing(sender):
        yield sender.keys


def ensure_cluster(
    config: Config,
    data_dir: DataDir,
    stop_descriptors: tuple[int, ...],
    view: NodeView | None = None,
    cluster_keys: tuple[ClusterKey, ...] = (),
    member_urls: MemberUrls = (),
    first_start: FirstStart | None = None,
) -> bool:
    """Wait until the node belongs to a cluster. False if one of `stop_descriptors` became readable or closed first.

    In the meantime, `view` reports what the node is waiting for.

    Raises PortInUse, ConfigInvalid, and the errors of the data directory.
    """
    identity = data_dir.read_identity()
    assert identity is not None, "a locked data directory has an identity"
    for warning in unknown_variable_warnings(os.environ):
        log.warning("%s", warning)

    first_start = first_start or FirstStart()
    handler_arguments = (config, data_dir, secrets.randbelow, wall_clock_ms, member_urls)

    def run_phase(handler: Bootstrap | RestoredBootstrap) -> bool:
        if view is not None:
            view.wait_reason = lambda: handler.wait_reason
        node_keys = read_node_keys(cluster_keys, data_dir)
        with bootstrap_endpoints(
            config, node_keys, member_urls, first_start.listeners, first_start.origin_tag
        ) as endpoints:
            Loop(handler, endpoints, config, stop_descriptors).run()
        return handler.done

    if identity.cluster_id and _may_have_siblings(config, data_dir):
        return run_phase(RestoredBootstrap(*handler_arguments, first_start.read_seed_port))
    if identity.cluster_id:
        return True
    check_can_start_empty(config)
    if not has_other_seeds(config) and not is_on_this_host(config.raft_address):
        log.info(
            "bootstrapping a new cluster, because seed_nodes lists no other node. To join a running cluster instead, "
            "stop this node, move its data directory away, and set seed_nodes"
        )

    if config.seed_nodes:
        return run_phase(Bootstrap(*handler_arguments))

    bootstrap_record = data_dir.read_bootstrap_record()
    if bootstrap_record is not None:
        raise ConfigInvalid(
            f"seed_nodes is not set, but node {identity.node_id} has already agreed to join cluster "
            f"{bootstrap_record.cluster_id}: start it with its seed_nodes, or empty data_dir = {str(data_dir.path)!r}"
        )
    data_dir.join_cluster(1 + secrets.randbelow(NODE_ID_LIMIT - 1))
    return True


def _prepare_member_dir(
    config: Config, stop_descriptors: tuple[int, ...], known_keys: tuple[ClusterKey, ...], view: NodeView
) -> bool:
    """Move, convert or create the store in `member`. False if the node was stopped first. Raises Fatal."""
    data_dir = ConvertedDir(config.data_dir, config.etcd_wal_dir)
    data_dir.check_wal_dir()
    if data_dir.wal_dir:
        log.info("the node's log is in %s, not in etcd's WAL directory %s", data_dir.store.log_path, data_dir.wal_dir)
    if config.expect_data and data_dir.is_new_member():
        DataDir(locate_store(config.data_dir)).check_has_data()

    data_dir.acquire_for_conversion(DATA_DIR_LOCK_WAIT_MS)
    try:
        if data_dir.migrate_store():
            log.info("moved the store into %s", data_dir.member_dir)
        if data_dir.needs_conversion():
            return _convert_etcd_data(config, data_dir, stop_descriptors, known_keys, view)
        data_dir.create_store_dir()
        return True
    finally:
        view.wait_reason = str  # returns an empty reason
        data_dir.release()


def _convert_etcd_data(
    config: Config,
    data_dir: ConvertedDir,
    stop_descriptors: tuple[int, ...],
    known_keys: tuple[ClusterKey, ...],
    view: NodeView,
) -> bool:
    # Imported lazily, because the supervisor would otherwise keep the state machine's modules in memory.
    from danube_raft.etcd.swap.phase import StartContext, convert_data_dir  # noqa: PLC0415

    def show_wait_reason(wait_reason: Callable[[], str]) -> None:
        view.wait_reason = wait_reason

    provide_keys = partial(provide_cluster_keys, known_keys=known_keys, list_recipients=lambda: None, view=view)
    show_wait_reason(lambda: "inspecting etcd's data")
    with serve_health(config, view):
        context = StartContext(stop_descriptors, provide_keys, show_wait_reason)
        return convert_data_dir(config, data_dir, context)


def check_port_is_free(
    setting_name: str, address: str, will_be_released: Callable[[int], bool] = lambda _: False
) -> str:
    """Raise PortInUse before any process starts. This is an early check: the listener's own bind can still fail.

    A port that is in use counts as free if `will_be_released` is true for it. Returns the resolved host.
    """
    host, port = split_listen_address(setting_name, resolve_listen_address(address))
    try:
        with bind_tcp_socket(host, port) as bound_socket:
            return str(bound_socket.getsockname()[0])
    except OSError as error:
        if error.errno == errno.EADDRINUSE and will_be_released(port):
            return host
        raise errors.PortInUse(f"cannot listen on {address} ({setting_name}): {error.strerror or error}") from None


def _log_open_ports(config: Config) -> None:
    if config.has_client_port and not config.has_cluster_key:
        hint = ". Access from other hosts, or through a container's published port, needs cluster_key_file or insecure"
        log.info(
            "this node has no cluster key: any client that can connect to %s can read and modify all data, unless "
            "authentication is enabled, which closes that port%s",
            config.client_listen,
            "" if config.insecure else hint,
        )
    if config.access_policy.allows_open_raft_port and config.is_raft_port_open:
        log.warning(
            "the peer port %s uses neither encryption nor authentication: anyone who can connect to it can read and "
            "modify all data, even if clients must authenticate. Use peer certificates, or restrict it with a firewall",
            config.raft_listen,
        )


def check_ports_are_free(config: Config) -> None:
    """Raise PortInUse if the Raft port or the client port is taken, and warn if its host name means loopback."""
    listeners = [("raft_listen", address) for address in config.raft_listen_addresses]
    if config.has_client_port:
        listeners.append(("client_listen", config.client_listen))
    for setting_name, address in listeners:
        bound_host = check_port_is_free(setting_name, address)
        if is_loopback(bound_host) and not is_on_this_host(address):
            log.warning(
                "%s = %s resolves to the loopback address %s on this host, so other hosts cannot connect: "
                "correct the name in /etc/hosts, or listen on the host's IP address",
                setting_name,
                address,
                bound_host,
            )


def _start_probe_process(config: Config, cleanup: ExitStack) -> None:
    """Respond to Kubernetes' probes on `etcd_metrics_listen`, if the node may have to wait for other nodes.

    Closing `cleanup` releases the addresses for the etcd process.
    """
    if not config.etcd_metrics_listen:
        return
    has_log = DataDir(locate_store(config.data_dir)).has_log()
    needs_conversion = ConvertedDir(config.data_dir).needs_conversion()
    if needs_conversion or (not has_log and has_other_seeds(config)):
        # The node can start without this process, so a failure to spawn it is no error.
        with suppress(OSError):
            child = cleanup.enter_context(start_child("danube_raft.etcd.api.startup_probes", stderr=child_stderr_fd()))
            cleanup.callback(child.kill)
            send_request(child, config.to_json())


def _log_start(config: Config, data_dir: DataDir) -> None:
    identity = data_dir.read_identity()
    logs.configure(config, "supervisor", 0 if identity is None else identity.node_id)
    log.info("danube-raft %s, Python %s", __version__, describe_interpreter())
    _log_open_ports(config)
    for warning in list_address_warnings(config):
        log.warning("%s", warning)


def serve(
    config: Config, application_pipe: int | None = None, view: NodeView | None = None, member_urls: MemberUrls = ()
) -> int:
    """Run a node until it is stopped, with this process as its supervisor. Raises Fatal when the node cannot run.

    `application_pipe` closes when the embedding application stops the node or exits. `view` receives the node's status.
    `member_urls` are the peer URLs of the seeds, which a node without a cluster cannot learn from its data directory.
    """
    ignore_unused_signals()
    check_syscall_filter()
    is_embedded = application_pipe is not None
    systemd = Systemd(embedded=is_embedded)
    view = view or NodeView()

    with ExitStack() as running:
        fork_server = running.enter_context(closing(ForkServer()))
        fork_server.start(CORE_PROCESS_MODULES + (ETCD_PROCESS_MODULES if config.etcd_listen else ()))

        original_umask = os.umask(0o077)
        view.log_relay = relay_standard_streams(logs.format_drop_warning)
        logs.configure(config, "supervisor")
        stop_request = StopRequest(application_pipe)
        stop_descriptors = (stop_request.descriptor,)
        start_orphan_reaper()
        systemd.report_start(lambda: view.wait_reason() if view.phase == BOOTSTRAPPING else "", stop_request.descriptor)

        config = resolve_config(config, original_umask)
        check_prerequisites(config)
        known_keys = read_cluster_keys(config)

        before_cluster = running.enter_context(ExitStack())
        _start_probe_process(config, before_cluster)
        if config.convert_etcd_data and not _prepare_member_dir(config, stop_descriptors, known_keys, view):
            return stop_request.exit_code

        data_dir = running.enter_context(locked_data_dir(config, inheritable=True))
        view.stopped_boot_epoch = data_dir.read_stopped_boot_epoch()
        _log_start(config, data_dir)
        check_ports_are_free(config)
        os.chdir(config.data_dir)

        running.enter_context(serve_health(config, view))
        first_start = running.enter_context(open_first_start(config, data_dir, member_urls))
        keys = running.enter_context(
            provide_cluster_keys(
                config,
                data_dir,
                stop_descriptors,
                member_urls,
                optional_node_count=0,
                known_keys=known_keys,
                list_recipients=lambda: view.key_recipients,
                view=view,
                first_start=first_start,
            )
        )
        if keys is None or not ensure_cluster(config, data_dir, stop_descriptors, view, keys, member_urls, first_start):
            return stop_request.exit_code

        before_cluster.close()
        if data_dir.path != Path(config.data_dir):
            ConvertedDir(config.data_dir, config.etcd_wal_dir).fence_store()
        running.enter_context(schedule_backups(config, view))
        listeners = first_start.hand_over()
        Supervisor(config, data_dir, stop_descriptors, view, keys, is_embedded, systemd, fork_server, listeners).run()
        # A launcher also stops a node that never becomes ready, and such a loop must raise an alert.
        if view.has_served:
            data_dir.record_planned_stop(view.identity.node_id, view.identity.boot_epoch)
        return stop_request.exit_code


def run(
    config: Config,
    annotate_error: Callable[[str], str] = str,
    view: NodeView | None = None,
    member_urls: MemberUrls = (),
) -> int:
    """`serve` for the command line. Prints an error as one line on standard error and returns the exit code.

    `annotate_error` may add to the error's message where the settings that it mentions came from.
    """
    try:
        return serve(config, view=view, member_urls=member_urls)
    except errors.Fatal as error:
        print(f"error: {annotate_error(error.message)}", file=sys.stderr)  # noqa: T201 -- why the node exited
        return error.exit_code
    except MemoryError:
        print(f"error: the supervisor ran out of memory; {OUT_OF_MEMORY_REMEDY}", file=sys.stderr)  # noqa: T201
        return errors.OutOfMemory.exit_code


def main() -> int:
    """Run `serve` for an application that embeds the node (`embed/launcher.py`).

    The settings arrive on standard input, which closes when the application exits or stops the node.
    Standard output reports a fatal error, or what a node that never became ready was waiting for.
    """
    # The launcher has blocked these signals, and the reset unblocks them.
    ignore_unused_signals()
    reset_inherited_state()
    config = Config.from_json(read_request())
    view = NodeView()
    try:
        exit_code = serve(config, sys.stdin.fileno(), view)
    except errors.Fatal as error:
        # The application may never ask for the error.
        log.error("the node has exited: %s", error.message)  # noqa: TRY400 -- not a bug, so no traceback
        send_message(ERROR, (error.code, error.message))
        return error.exit_code

    if not view.has_served and (wait_reason := view.describe_wait(view.report(CONSENSUS))):
        send_message(WARNING, wait_reason)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
