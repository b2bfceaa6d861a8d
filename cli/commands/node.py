"""`danube-raft node …`: start a node, show node status, and verify or recover the data of a stopped node."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, cast

import typer
from typer.core import TyperCommand

from danube_raft.errors import (
    DanubeRaftError,
    DiskFailed,
    InvalidArgument,
    NewerFormat,
    NoConnection,
    Timeout,
    code_name,
)

from ..exit_codes import FAILED, NO_CONNECTION, SUCCESS
from ..options import (
    SETTING_FLAGS,
    ConfigOption,
    SetOption,
    Settings,
    command_group,
    option_without_env,
    parse_assignments,
    parse_duration_ms,
    setting_option,
    with_node_settings,
    with_settings,
)
from ..output import Format, column_headers, escape_controls, format_table, print_line, show, show_json, warn
from ..progress import ProgressBar
from ..snapshot_source import SOURCE_HELP, IdentityOption

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.config import Config
    from danube_raft.node.bootstrap.surviving_state import SurvivingState
    from danube_raft.wire.peer import NodeInfo
    from danube_raft.wire.status import NodeStatus

    class EndpointStatus(NodeStatus, total=False):
        """The status of the node at an endpoint, or the reason why there is none."""

        endpoint: str
        error: str


app = command_group("node", "Start, verify or recover a node, or show its status.")

STATUS_TIMEOUT = "1s"
"""Short, because the status is often requested when a node is down."""
FAST_RESPONSE_WINDOW_S = 0.2
"""`node status` prints the nodes that respond within this time without waiting for the others."""
STOP_CHECK_INTERVAL_S = 0.5


@app.command()
@with_node_settings(*SETTING_FLAGS)
def start(options: Mapping[str, Any]) -> None:
    """Start a node and run it in the foreground.

    Ctrl-C or SIGTERM stops the node. Every setting can be specified in the configuration file (data_dir), in an
    environment variable (DANUBE_RAFT_DATA_DIR) or with --set (--set data_dir=DIR). Common settings also have a
    dedicated flag. The command line overrides environment variables, which override the file.

    Without options, the node is a single-node cluster that only this host can reach. This example starts the first of
    three nodes on one host. Each of the others needs its own directory and ports:

    \b
      danube-raft node start --data-dir ./node1 \\
        --raft-listen 127.0.0.1:7650 --client-listen 127.0.0.1:7750 \\
        --health-listen 127.0.0.1:7850 \\
        --seed-nodes 127.0.0.1:7650,127.0.0.1:7651,127.0.0.1:7652
    """
    settings = _load_node_config(options)
    from danube_raft.launch.start import run

    raise typer.Exit(run(settings))


@app.command()
@with_settings(timeout=STATUS_TIMEOUT)
def status(
    settings: Settings,
    can_stop: Annotated[
        str | None,
        option_without_env(
            "NODE", "Only check that a healthy quorum remains without this node: a Raft address, a node ID, or `any`."
        ),
    ] = None,
    wait: Annotated[str | None, option_without_env("TIME", "With --can-stop, wait this long for a yes.")] = None,
) -> None:
    """Show the Raft role and progress of each node.

    Queries all --endpoints concurrently. Exit code 4 if no node responds. With --can-stop, exit code 0 means yes,
    and 1 means no.
    """
    from danube_raft.client.core.endpoints import Endpoints

    endpoints = Endpoints.parse(settings.endpoints).addresses
    if can_stop is not None:
        wait_ms = parse_duration_ms("--wait", wait or "0", allows_zero=True)
        raise typer.Exit(_check_stop(settings, endpoints, can_stop, wait_ms))
    if wait is not None:
        raise typer.BadParameter("--wait requires --can-stop")

    output_format = settings.format(Format.TABLE)
    statuses: list[EndpointStatus] = []
    printed_lines = 0
    with settings.store() as store:
        for statuses in query_statuses(store, endpoints):
            if output_format is not Format.JSON and statuses:
                lines = _format_statuses(statuses, output_format)
                for text in lines[printed_lines:]:
                    print_line(text)
                printed_lines = len(lines)

    if output_format is Format.JSON:
        show_json(sorted(statuses, key=lambda endpoint_status: endpoints.index(endpoint_status["endpoint"])))
    else:
        from danube_raft.node.condition import fault_reasons

        for endpoint_status in statuses:
            for reason in fault_reasons(endpoint_status):
                warn(f"{endpoint_status['endpoint']}: {reason}")

    if all("error" in endpoint_status for endpoint_status in statuses):
        raise typer.Exit(NO_CONNECTION)


def _check_stop(settings: Settings, endpoints: Sequence[str], node: str, wait_ms: int) -> int:
    """Wait until `node` can stop, print the result, and return the exit code."""
    from .stop_check import find_objection

    deadline = time.monotonic() + wait_ms / 1_000
    with settings.store() as store, ProgressBar("waiting for a healthy quorum"):
        while True:
            *_, statuses = query_statuses(store, endpoints)
            has_response = any("error" not in each for each in statuses)
            objection = find_objection(store, statuses, node) if has_response else statuses[0]["error"]
            if not objection or time.monotonic() >= deadline:
                break
            time.sleep(STOP_CHECK_INTERVAL_S)

    if settings.format() is Format.JSON:
        show_json({"can_stop": not objection, "reason": objection})
    else:
        print_line(escape_controls(f"no: {objection}") if objection else "yes: a healthy quorum remains")
    if not has_response:
        return NO_CONNECTION
    return FAILED if objection else SUCCESS


_ONLY_ETCD_KEEPS_REVISIONS: Final = (
    "--bump-revision 0 requires --from with a file that etcd wrote: the revisions of danube-raft always jump"
)


class _RecoverCommand(TyperCommand):
    """Makes the value of --bump-revision optional, which typer cannot declare."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        completed_args = [
            f"{arg}=1" if arg == "--bump-revision" and next_arg.startswith("-") else arg
            for arg, next_arg in pairwise([*args, "-"])
        ]
        return super().parse_args(ctx, completed_args)


@app.command(cls=_RecoverCommand)
@with_node_settings(
    "data_dir", "raft_listen", "client_listen", "raft_advertise", "client_advertise", "seed_nodes", "cluster_key_file",
    "insecure",
)  # fmt: skip
def recover(
    options: Mapping[str, Any],
    snapshot: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="SNAPSHOT",
            help="Start from a snapshot of danube-raft or etcd, or from etcd's member/snap/db, optionally in a gzip "
            f"or zip file: {SOURCE_HELP} The data directory must be new or empty.",
        ),
    ] = None,
    identity: IdentityOption = None,
    yes: Annotated[
        str | None,
        typer.Option(metavar="NODE_ID", help="Confirm with this node ID instead of prompting for it."),
    ] = None,
    skip_unsupported: Annotated[
        bool,
        typer.Option(
            "--skip-unsupported",
            help="Skip the etcd keys, users and permissions that danube-raft does not support.",
        ),
    ] = False,
    bump_revision: Annotated[
        int,
        typer.Option(
            "--bump-revision",
            metavar="0|1",
            min=0,
            max=1,
            help="1 advances the revision past those that the old cluster may have issued, and drops the key history. "
            "0 keeps both, for a planned move from an etcd that accepted no write after its snapshot.",
        ),
    ] = 1,
) -> None:
    """Start a new cluster after quorum loss, or from etcd.

    The new cluster starts from the data directory of a stopped node, or from a snapshot. The command summarizes that
    state, including the users and credentials that become valid again, and prompts for the node ID before it replaces a
    node's data. Run it with the node's settings and as the operating system user that runs the node.
    """
    from .recovery_seeds import check_seeds, choose_joinable_backup

    if identity is not None and snapshot is None:
        raise typer.BadParameter("--identity requires --from")
    if not bump_revision and snapshot is None:
        raise typer.BadParameter(_ONLY_ETCD_KEEPS_REVISIONS)
    config = _load_node_config(options)
    _warn_about_unknown_variables()
    if snapshot is None:
        check_seeds(config)
        _recover(config, None, yes)
        return

    # Reading the snapshot can take minutes, so the first check cannot know the backup yet.
    sibling = check_seeds(config, backup_id=None)
    state = _read_snapshot(config, snapshot, identity, skip_unsupported, bool(bump_revision))
    _recover(config, state, yes, sibling and check_seeds(config, choose_joinable_backup(config, state)))


def _load_node_config(options: Mapping[str, Any]) -> Config:
    """Load the settings that a node would start with, given these command-line options."""
    from danube_raft.config import load
    from danube_raft.config.variables import read_config_variable

    from ..container_image import IMAGE_FILE, load_in_image

    flags = {name: value for name, value in options.items() if value not in (None, False, [])}
    if "seed_nodes" in flags:
        flags["seed_nodes"] = ",".join(flags["seed_nodes"])

    config_file = flags.pop("config", None) or read_config_variable()
    assignments = flags.pop("set", None)
    load_config = load_in_image if IMAGE_FILE.exists() else load
    return load_config(config_file, flags | parse_assignments(assignments, flags))


def _warn_about_unknown_variables() -> None:
    """Warn of ignored environment variables, because a typo could make the command use the wrong directory."""
    from danube_raft.config import unknown_variable_warnings

    for message in unknown_variable_warnings(os.environ):
        warn(message)


def _read_snapshot(
    config: Config, snapshot: str, identity: str | None, skip_unsupported: bool, bump_revision: bool
) -> SurvivingState:
    """Read the --from snapshot. If it has unsupported items, lists them and raises InvalidArgument, unless skipped."""
    from danube_raft.node.memory_budget import apply_limit_setting, largest_store_bytes
    from danube_raft.node.system.host import read_memory_limit
    from danube_raft.offline.recover import read_snapshot, removal_hint
    from danube_raft.wire.limits import MAX_INTEGER

    from .snapshot import snapshot_path

    memory_limit = apply_limit_setting(config, read_memory_limit())
    capacity_bytes = largest_store_bytes(memory_limit.limit_bytes) if memory_limit else MAX_INTEGER
    with snapshot_path(snapshot, identity) as path, ProgressBar("reading the snapshot"):
        state = read_snapshot(path, bump_revision, config.quota_bytes, capacity_bytes, config.max_request_bytes)

    if not bump_revision and not state.continues_revisions:
        raise typer.BadParameter(_ONLY_ETCD_KEEPS_REVISIONS)
    if state.omissions and not skip_unsupported:
        for text in state.omissions:
            warn(f"unsupported: {text}")
        raise InvalidArgument(
            f"cannot recover from {snapshot}: danube-raft does not support the items above, and nothing was changed. "
            "Remove them in etcd and take another snapshot, or use --skip-unsupported" + removal_hint(state)
        )
    if bump_revision and not state.cluster_id:
        warn(
            "the revision jumps ahead and the key history is dropped. For a planned move from a stopped etcd, "
            "`--bump-revision 0` keeps both"
        )
    return state


def _recover(
    config: Config, state: SurvivingState | None, confirmed_node_id: str | None, sibling: NodeInfo | None = None
) -> None:
    from danube_raft.node.boot import build_join_record
    from danube_raft.offline.recover import create_cluster, create_joining_node, read_data_dir
    from danube_raft.offline.saved_snapshot import read_configuration
    from danube_raft.storage.data_dir import locate_store
    from danube_raft.storage.ownership import ROOT_UID
    from danube_raft.storage.recovered_dir import RecoveredDir

    from .recovery_seeds import choose_joinable_backup, plan_replacement

    joinable_backup_id = choose_joinable_backup(config, state) if state else 0
    directory = RecoveredDir(locate_store(config.data_dir))
    is_already_recovered = directory.acquire_for_recovery(expect_empty=state is not None)
    try:
        if is_already_recovered:
            print_line("completed an interrupted recovery, with the state and the addresses of that run")
        else:
            old_identity = directory.last_known_identity()
            with ProgressBar("reading the data directory"):
                state = state or read_data_dir(directory.path, old_identity)

            wall_ms = time.time_ns() // 1_000_000
            configuration = read_configuration(state.machine)
            plan = plan_replacement(config, state.cluster_id, configuration, wall_ms, joinable_backup_id, sibling)
            for text in (*state.describe(), *plan.summary):
                print_line(escape_controls(text))
            for text in state.check_clock(wall_ms):
                warn(text)
            is_removed_host = bool(state.backup_id) and not joinable_backup_id
            if is_removed_host:
                warn(
                    f"the backup records {config.raft_address} as removed, so this node cannot join other restored "
                    "nodes, and they wait if it serves first. If you also restore on other hosts, start this host "
                    "with an empty data directory instead, and run the command that it logs"
                )
            if old_identity is not None:
                _confirm_node_id(old_identity.node_id, confirmed_node_id)

            if plan.sibling is not None:
                create_joining_node(directory, build_join_record(plan.sibling, wall_ms), secrets.randbelow)
            else:
                with ProgressBar("writing the new cluster"):
                    addresses = config.raft_address, config.client_address
                    create_cluster(
                        directory, state, *addresses, secrets.randbelow, wall_ms, plan.cluster_ids, plan.recovery_ms
                    )
        new_identity = directory.read_identity()
        is_joining = not directory.has_log()
    finally:
        directory.release()

    assert new_identity is not None, "recovery must have written an identity file"
    membership = "which joins cluster" if is_joining else "the only member of the new cluster"
    print_line(f"{directory.path} now holds node {new_identity.node_id}, {membership} {new_identity.cluster_id}")
    if (directory.path / "set-aside").exists():
        print_line(f"the old files are in {directory.path / 'set-aside'}")
    if (directory.path / "identity.json").stat().st_uid == ROOT_UID:
        print_line(
            "the files are owned by root: if the node runs as another user, first run "
            f"`chown -R USER {shlex.quote(str(directory.path))}`"
        )

    if is_joining:
        print_line("next: start this node")
    else:
        _print_next_steps(config, is_joinable=bool(joinable_backup_id))


def _print_next_steps(config: Config, *, is_joinable: bool) -> None:
    print_line("next: 1. start this node")
    if is_joinable:
        print_line(
            "         It joins a seed node that already serves this backup. It does not serve while a seed node that "
            "lists it runs another cluster that it does not replace"
        )
    print_line(
        "      2. unless this is a trial: on each other host, move the old data directory away and start the node. "
        "It logs the command that adds it"
    )
    if is_joinable:
        print_line(
            "         Or restore the same backup there and start the node, which then joins without that command"
        )
    print_line(
        f"before step 2, make sure that seed_nodes on EVERY host includes this node ({config.raft_address}), or the "
        "other hosts bootstrap a separate, empty cluster"
    )


def _confirm_node_id(node_id: int, entered_id: str | None) -> None:
    """Prompt for the node ID unless it was given. Raises typer.BadParameter if it does not match."""
    if entered_id is None:
        print_line(
            "Acknowledged writes that exist only on other nodes will be lost. If another node survives, compare its "
            "state first."
        )
        print_line(f"To start a new cluster from this state, type the node ID, {node_id}:")
        entered_id = sys.stdin.readline()
    if entered_id.strip() != str(node_id):
        raise typer.BadParameter(
            f"{escape_controls(entered_id.strip())!r} is not the ID of this node: nothing was changed"
        )


def query_statuses(store: MetadataStore, endpoints: Sequence[str]) -> Iterator[list[EndpointStatus]]:
    """Query the status of all endpoints concurrently, and yield two lists of entries.

    The first list has the endpoints that finished within `FAST_RESPONSE_WINDOW_S` of the fastest. The second has the
    same entries, followed by the entries of all other endpoints.
    """
    statuses: dict[int, EndpointStatus] = {}
    first_response_event = threading.Event()

    def query_status(index: int, endpoint: str) -> None:
        try:
            statuses[index] = cast("EndpointStatus", {"endpoint": endpoint, **store.status(endpoint)})
        except DanubeRaftError as error:
            message = f"{code_name(type(error))}: {error.message}"
            if isinstance(error, NoConnection | Timeout):
                message = f"no response ({message})"
            statuses[index] = {"endpoint": endpoint, "error": message}
        finally:
            first_response_event.set()

    # Daemon threads let Ctrl-C exit without waiting for them.
    threads = [threading.Thread(target=query_status, args=arguments, daemon=True) for arguments in enumerate(endpoints)]
    for thread in threads:
        thread.start()

    first_response_event.wait()
    deadline = time.monotonic() + FAST_RESPONSE_WINDOW_S
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    early_statuses = dict(sorted(statuses.copy().items()))
    yield list(early_statuses.values())

    for thread in threads:
        thread.join()
    yield list((early_statuses | statuses).values())


@app.command()
@with_settings("output")
def verify(
    settings: Settings,
    config: ConfigOption = None,
    data_dir: Annotated[str | None, setting_option("data_dir")] = None,
    assignments: SetOption = None,
) -> None:
    """Verify the data directory of a stopped node.

    Checks every file, and reports the contents, any corruption and the remedy. Nothing is modified. The last line is
    `sound` if the data is intact.

    Exit codes: 0 intact, 10 the directory is in use by a running node, 11 corrupt, 12 disk read error, 14 written by a
    newer version.
    """
    from danube_raft.offline.verify import exit_code, verify_data_dir

    node_config = _load_node_config({"config": config, "data_dir": data_dir, "set": assignments})
    _warn_about_unknown_variables()
    with ProgressBar("checking the data directory"):
        reports = verify_data_dir(Path(node_config.data_dir))

    verify_exit_code = exit_code(reports)
    rows = [(report.part, code_name(type(report.error)) if report.error else "ok", report.detail) for report in reports]
    verdicts = {
        0: "sound",
        NewerFormat.exit_code: "written by a newer version: see above",
        DiskFailed.exit_code: "the disk could not be read: see above",
    }
    lines = [
        escape_controls(f"{part}: {detail}" if state == "ok" else f"{part}: {state.upper()}: {detail}")
        for part, state, detail in rows
    ]
    lines.append(verdicts.get(verify_exit_code, "damaged: see above"))
    parts = [{"part": part, "state": state, "said": detail} for part, state, detail in rows]
    show(settings.format(), {"sound": verify_exit_code == 0, "parts": parts}, ("PART", "STATE", "DETAILS"), rows, lines)
    raise typer.Exit(verify_exit_code)


_COLUMNS: Final = (
    "endpoint", "node_id", "role", "term", "leader_id", "commit_index", "applied_index", "revision", "keys", "version",
)  # fmt: skip


def _format_statuses(statuses: Sequence[EndpointStatus], output_format: Format) -> list[str]:
    if output_format is Format.SIMPLE:
        return [" ".join(f"{name}={_format_cell(value)}" for name, value in entry.items()) for entry in statuses]
    return format_table(column_headers(_COLUMNS), [_format_row(entry) for entry in statuses])


def _format_row(entry: EndpointStatus) -> list[str]:
    if "error" in entry:
        return [entry["endpoint"], entry["error"]]
    return [_format_cell(entry.get(name)) for name in _COLUMNS]


def _format_cell(value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, list | tuple | dict):
        return json.dumps(value, separators=(",", ":"))
    return escape_controls(str(value))
