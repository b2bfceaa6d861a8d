"""Checks the documentation: its commands and programs run against real nodes, and its tables match the code.

Words after the language of a code block specify how it runs. Readers do not see them. They can also be in an HTML
comment before the block.

    ```sh not run: REASON              the block needs something that a test lacks
    ```sh stays                        it runs in the background, until the next such block or the end of the page
    ```sh stopped node                 the node of host1 is stopped during the block, and must become ready afterwards
    ```text output                     in the README and the tutorial: what the preceding shell block prints

Every other shell block must exit with code 0. The Python blocks of a page form one program, whose output must equal the
comments after its `print(…)` calls.

The README and the tutorial start their own clusters. The other pages share a cluster that is built from the YAML file
and the systemd unit in docs/operate/deploy.md. Each host is a separate loopback address, so the nodes use the
default ports.
"""

import random
import re
import shlex
import shutil
import urllib.request
from contextlib import ExitStack, contextmanager

import pytest

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.kv.limits import SESSION_IDLE_TIMEOUT_MS
from danube_raft.wire import limits
from scripts.reference.protocol import operations_table
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import ClusterNode
from tests.support.nodes.real_node import until
from tests.support.nodes.warm_cli import run_warm
from tests.support.suite.doc_pages import (
    BLOCK_TIMEOUT_S,
    CLI_MODULE,
    ROOT,
    Shell,
    code_blocks,
    is_skipped,
    run_page,
    run_python,
)
from tests.support.suite.seeds import is_long_run, sample

README = ROOT / "README.md"
INDEX = ROOT / "docs/README.md"
DEPLOYMENT = ROOT / "docs/operate/deploy.md"
TUTORIAL = ROOT / "docs/start/tutorial.md"
TUTORIALS = [README, TUTORIAL]
DOCS = sorted(set(ROOT.glob("docs/**/*.md")) - set(TUTORIALS))
PAGES = [
    *TUTORIALS,
    *DOCS,
    *(ROOT / name for name in ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "clients/rust/README.md")),
]
HANDWRITTEN = [page for page in PAGES if not page.read_text().startswith("<!-- Generated")]
MAX_README_LINES = 200
BOOTSTRAP_TIMEOUT_S = 60.0


class HostNode(ClusterNode):
    """The node of `host1`, `host2` or `host3`, started as in the systemd unit."""

    def __init__(self, number, directory, network):
        self.address = f"{network}.{number}"
        super().__init__(number, directory / f"host{number}", health_listen=f"{self.address}:7850")
        self.config_path = directory / f"host{number}.yaml"
        code_by_language = {block.language: block.code for block in code_blocks(DEPLOYMENT)}
        config = code_by_language["yaml"].replace("advertise: host1", f"advertise: host{number}")
        config = config.replace("0.0.0.0", self.address).replace("/var/lib/danube-raft", str(self.data_dir))
        config = config.replace("/etc/danube-raft.key", str(directory / "cluster.key"))
        self.config_path.write_text(re.sub(r"host(\d):", rf"{network}.\1:", config))
        start = re.search(r"^ExecStart=(.*)$", code_by_language["ini"], re.MULTILINE)
        assert start
        program, *arguments = shlex.split(start[1].replace("/etc/danube-raft.yaml", str(self.config_path)))
        assert program == "/opt/danube-raft/bin/danube-raft"
        self._command = [*CLI_MODULE, *arguments]

    def command(self, *arguments):
        """The unit's `ExecStart` command. `arguments` are ignored."""
        return self._command

    @contextmanager
    def stopped(self):
        """Stop the node for the duration of the block."""
        assert self.stop()[0] == 0
        yield
        self.spawn()
        self.await_ready(BOOTSTRAP_TIMEOUT_S)


@contextmanager
def start_hosts(directory):
    """Start three nodes, and yield them when they are ready."""
    network = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
    with ExitStack() as stack:
        run_warm([*CLI_MODULE, "key", "new"], cwd=directory, check=True, timeout=BLOCK_TIMEOUT_S)
        nodes = [HostNode(number, directory, network) for number in (1, 2, 3)]
        for node in nodes:
            stack.callback(node.__exit__, None, None, None)
            node.spawn()
        for node in nodes:
            node.await_ready(BOOTSTRAP_TIMEOUT_S)
        yield nodes


@pytest.mark.process
@pytest.mark.timeout(1_200)
def test_guide_examples_run_and_print_documented_output(tmp_path, warm_cli):
    """All pages run in one test, because they share one cluster."""
    with start_hosts(tmp_path) as nodes:
        first = nodes[0]
        replacements = {f"host{node.number}:": f"{node.address}:" for node in nodes}
        replacements |= {"/etc/danube-raft.yaml": str(first.config_path), "127.0.0.1": first.address}
        replacements |= {"/var/lib/danube-raft": str(first.data_dir)}
        environment = {
            "DANUBE_RAFT_ENDPOINTS": ",".join(f"{node.address}:7750" for node in nodes),
            "DANUBE_RAFT_KEY_FILE": "admin.key",
            # For a node that a program starts.
            "DANUBE_RAFT_CLUSTER_KEY_FILE": str(tmp_path / "cluster.key"),
            "DANUBE_RAFT_CLIENT_LISTEN": f"{first.address}0:7750",
            "DANUBE_RAFT_RAFT_LISTEN": f"{first.address}0:7650",
        }
        directory = tmp_path / "pages"
        directory.mkdir()
        shutil.copy(tmp_path / "admin.key", directory)
        shutil.copy(ROOT / "examples" / "req_client.py", directory)
        shell = Shell(directory, replacements, environment, warm_cli)
        for page in DOCS:
            run_page(page, shell, first)
        with urllib.request.urlopen(f"http://{first.address}:7850/metrics") as response:
            metrics = set(re.findall(r"^# HELP (\S+)", response.read().decode(), re.MULTILINE))
    documented = {name for page in HANDWRITTEN for name in re.findall(r"`(danube_raft_\w+)`", page.read_text())}
    # Only a node with a backup_dir has the metrics of backups, which tests/process/test_backups.py scrapes.
    documented -= {"danube_raft_cli", "danube_raft_backups_failed_total"}
    # Only a node with an etcd port has this one, which tests/node/supervisor/test_metrics.py checks.
    assert documented - {"danube_raft_etcd_rejected_calls_total"} <= metrics


@pytest.mark.process
@pytest.mark.timeout(1_200)
def test_readme_commands_start_and_use_a_cluster(tmp_path, warm_cli):
    port = free_ports(9)[0]
    # The default ports may be in use. No command of this page depends on the number of nodes.
    start = f"cluster start --base-port {port}" + ("" if is_long_run() else " --nodes 1")
    listeners = (f"--{name}-listen 127.0.0.1:{port + i}" for i, name in enumerate(("client", "raft", "health")))
    replacements = {
        # First, because the ports that the other replacements insert can contain these digits.
        "7750": str(port),
        "cluster start": start,
        "scripts/run\n": f"scripts/run {start}\n",
        "node start": f"node start {' '.join(listeners)}",
    }
    shell = Shell(tmp_path, replacements, {"DANUBE_RAFT_ENDPOINTS": f"127.0.0.1:{port}"}, warm_cli)
    # With three nodes, a session read may miss the write of the previous command.
    follow_page(README, code_blocks(README), shell, checks_output=not is_long_run())


@pytest.mark.basic
@pytest.mark.process
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("leader", sample([1, 2, 3], 3))
def test_tutorial_commands_start_and_use_a_cluster(tmp_path, leader, warm_cli):
    ports = free_ports(9)
    (put_as_new_user,) = re.findall(r"danube-raft put /topics/.* broker\.key", TUTORIAL.read_text())
    replacements = {
        "127.0.0.1:7750,127.0.0.1:7751,127.0.0.1:7752": ",".join(f"127.0.0.1:{port}" for port in ports[:3]),
        "cluster start": f"cluster start --base-port {ports[0]}",
        # The launcher of `warm_cli` forwards no signals.
        "danube-raft node start": shlex.join([*CLI_MODULE, "node", "start"]),
        # A node that has not applied `user add` yet rejects the access key, which is exit code 4.
        put_as_new_user: f"until {put_as_new_user}; do [ $? = 4 ]; done",
    }
    blocks = code_blocks(TUTORIAL)
    (index,) = (index for index, block in enumerate(blocks) if "kill -9" in block.code)
    find_leader, kill_leader = blocks[index].code.split("\n", 1)
    # On a busy machine, a transfer can fail, or the leader can change again.
    choose_leader = f"""
        until {find_leader} && [ "$leader" = 127.0.0.1:{ports[leader - 1]} ]; do
            danube-raft members transfer 127.0.0.1:{ports[leader + 2]} >&2 || true
        done
    """
    blocks[index] = blocks[index]._replace(code=f"{choose_leader}{kill_leader}[ $node = danube-cluster/node{leader} ]")
    follow_page(TUTORIAL, blocks, Shell(tmp_path, replacements, {"DANUBE_RAFT_TIMEOUT": "60s"}, warm_cli))


def follow_page(page, blocks, shell, checks_output=True):
    """Run the blocks as a reader with two terminals does: one for the cluster, and one for all other commands."""
    with ExitStack() as cluster, shell.open_terminal() as terminal:
        for block in blocks:
            if block.directive == "stays":
                cluster.close()
                cluster.enter_context(shell.run_in_background(block))
            elif block.language == "sh" and not is_skipped(block):
                terminal.run(block)
            elif block.directive == "output" and checks_output:
                await_documented_output(terminal, block)
        run_python(page, shell)


def await_documented_output(terminal, block):
    """A background job may print after its block has returned."""
    try:
        until(lambda: matches_documented_output(terminal.read_output(), block.code), block.location, BLOCK_TIMEOUT_S)
    except AssertionError as error:
        error.add_note(terminal.read_output())
        raise


def matches_documented_output(output, documented):
    """`…` stands for any text, and alone on a line for any lines. Ports, IDs and the width of columns may differ."""

    def normalize(text):
        return re.sub(r"[ \t]+", " ", re.sub(r"\d{4,}", "N", text))

    pattern = ".*".join(map(re.escape, re.split(r"(?m)^…\n|…", normalize(documented))))
    return re.fullmatch(pattern, normalize(output), re.DOTALL) is not None


def linked_files(page):
    return {(page.parent / link).resolve() for link in re.findall(r"\]\(([^)#]+)", page.read_text())}


def test_index_links_to_every_doc_page():
    assert INDEX.resolve() in linked_files(README)
    assert {page.resolve() for page in ROOT.glob("docs/**/*.md") if page != INDEX} <= linked_files(INDEX)


def test_readme_stays_within_line_limit():
    assert README.read_text().count("\n") <= MAX_README_LINES


def test_rust_guide_program_is_a_doctest_of_the_crate():
    (program,) = (block.code for block in code_blocks(ROOT / "docs/build/rust.md") if block.language == "rust")
    assert f"```rust,no_run\n{program}```" in (ROOT / "clients/rust/README.md").read_text()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_doc_links_and_anchors_resolve(page):
    for link in re.findall(r"\]\((?!https:)([^)]+)\)", page.read_text()):
        file, _, anchor = link.partition("#")
        target = (page.parent / file).resolve() if file else page
        assert target.exists(), link
        if anchor:
            titles = re.findall(r"^#+ (.*)$", target.read_text(), re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles], link


# ---------------------------------------------------------------- tables


def table_rows(page, header):
    """The cells of all tables on a page whose first column has this header."""
    text = (ROOT / "docs" / page).read_text()
    tables = re.findall(rf"^\| {re.escape(header)} \|.*\n\|[-|]+\n((?:\|.*\n)+)", text, re.MULTILINE | re.IGNORECASE)
    assert tables, f"{page} has no table {header!r}"
    return [[cell.strip() for cell in row.strip("|").split("|")] for table in tables for row in table.splitlines()]


def test_protocol_operations_table_matches_declarations():
    text = (ROOT / "docs/reference/protocol.md").read_text()
    match = re.search(r"<!-- operations -->\n(.*?)\n<!-- /operations -->", text, re.DOTALL)
    assert match
    assert match[1] == operations_table()


def test_protocol_page_limits_match_code():
    text = " ".join((ROOT / "docs/reference/protocol.md").read_text().split())
    # The page states that every node accepts the defaults of limits.md.
    assert Config().body_max_requests == limits.GUARANTEED_REQUESTS_PER_FRAME
    assert Config().client_frame_max_bytes == limits.GUARANTEED_FRAME_BYTES
    for phrase in (
        f"at least every {limits.MIN_WATCH_IDLE_TIMEOUT_MS // 1_000} s",
        f"later than {limits.WRITE_RETRY_WINDOW_MS // 60_000} minutes after its first attempt",
        f"until {SESSION_IDLE_TIMEOUT_MS // 60_000} minutes after your last write",
        f"only {limits.MAX_WRITE_LIFETIME_MS // 60_000} minutes at the [limit of writing clients]",
    ):
        assert phrase in text, phrase


@pytest.mark.slow
def test_protocol_error_table_lists_all_node_errors():
    documented = {
        int(status): name for status, name, *_ in table_rows("reference/protocol.md", "status") if status.isdigit()
    }
    packages = ("kv", "wire", "node/kv_server", "node/consensus")
    source = "".join(path.read_text() for package in packages for path in ROOT.glob(f"danube_raft/{package}/**/*.py"))
    raised = {
        code: kind.__name__
        for code, kind in errors.BY_CODE.items()
        if code < errors.Fatal.code and re.search(rf"\b{kind.__name__}\(", source)
    }
    assert documented == raised


def test_all_node_exit_codes_are_documented():
    codes = {kind.exit_code for kind in errors.BY_CODE.values() if issubclass(kind, errors.Fatal)}
    # Unexpected errors exit with code 1, which the table omits.
    expected = codes - {errors.Fatal.exit_code}
    assert {int(code) for code, *_ in table_rows("operate/troubleshoot.md", "exit code")} == expected


def test_documented_log_lines_exist_in_source():
    """`…` stands for the variable part of a line."""
    source = "".join(path.read_text() for path in ROOT.glob("danube_raft/**/*.py"))
    joined_source = re.sub(r'"\n\s*f?"', "", source)
    for line, _ in table_rows("operate/troubleshoot.md", "log line"):
        for fragment in line.strip("`").split("…"):
            assert fragment in joined_source, line
