"""Reading the configuration file: pipes, encodings, line endings, YAML features, names and syntax errors."""

import os
import random
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from danube_raft.config import Config, load
from danube_raft.config.file import read_yaml
from danube_raft.config.yaml_syntax import TextLoader
from danube_raft.errors import ConfigInvalid
from danube_raft.node.boot import read_cluster_keys
from tests.support.credentials.cluster_keys import ClusterKeys

SETTINGS = "seed_nodes: [a:1, b:1]\nlog_level: debug\n"


def write_config(tmp_path, content):
    path = tmp_path / "node.yaml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


@contextmanager
def pipe_path(content):
    """The path that a shell passes for `<(command)`, where the command prints `content`."""
    reader, writer = os.pipe()
    with os.fdopen(writer, "wb") as out:
        out.write(content)
    try:
        yield f"/dev/fd/{reader}"
    finally:
        os.close(reader)


def load_error(tmp_path, content):
    """Load `content`, and return the error message without the directory of the file."""
    path = write_config(tmp_path, content)
    with pytest.raises(ConfigInvalid) as caught:
        load(path)
    assert "\n" not in caught.value.message
    return caught.value.message.replace(str(path), "node.yaml")


def test_config_file_can_be_a_pipe():
    """A node that ignored the pipe would bootstrap a cluster of its own."""
    with pipe_path(SETTINGS.encode()) as path:
        config = load(path)
    assert (config.seed_nodes, config.log_level) == (("a:1", "b:1"), "debug")


def test_named_pipe_is_read_until_eof(tmp_path):
    path = tmp_path / "pipe"
    os.mkfifo(path)
    writer_thread = threading.Thread(target=path.write_text, args=("# " + "x" * 100_000 + "\n" + SETTINGS,))
    writer_thread.start()
    assert load(path).log_level == "debug"
    writer_thread.join(10)


@pytest.mark.parametrize("content", [b"", b"\n", b"null\n"])
def test_empty_pipe_as_config_file_is_rejected(content):
    with pipe_path(content) as path, pytest.raises(ConfigInvalid, match="is an empty pipe"):
        load(path)
    assert load("/dev/null") == Config()


@pytest.mark.parametrize("content", ["# nothing", "---\n# nothing\n", "{}", "---\n...\n"])
def test_file_without_settings_yields_defaults(tmp_path, content):
    assert load(write_config(tmp_path, content)) == Config()


@pytest.mark.parametrize("content", ["", "\n", "null\n", "\ufeff".encode(), "\r\n".encode("utf-16")])
def test_empty_file_is_rejected(tmp_path, content):
    """A failed template leaves an empty file, and a node without settings starts an empty cluster without a key."""
    assert "node.yaml is empty" in load_error(tmp_path, content)
    assert read_yaml(write_config(tmp_path, content), like_etcd=True) is None


def test_cluster_key_file_can_be_a_pipe(tmp_path):
    keys = ClusterKeys(tmp_path / "cluster.key")
    with pipe_path(keys.path.read_bytes()) as path:
        config = load(flags={"cluster_key_file": path})
        assert len(read_cluster_keys(config)) == 1


def test_documented_example_config_loads():
    page = Path(__file__).parents[2] / "docs/operate/configure.md"
    example = page.read_text().split("```yaml\n")[1].split("```")[0]
    with pipe_path(example.encode()) as path:
        config = load(path)
    assert (config.slow_request_ms, config.history_max_bytes) == (2_000, 128 << 20)
    assert (len(config.seed_nodes), config.data_dir) == (3, str(Path.home() / "danube-data"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("line_ending", ["\n", "\r\n", "\r"])
def test_all_encodings_and_line_endings_are_accepted(tmp_path, encoding, line_ending):
    content = (SETTINGS + "# größer\ndata_dir: /srv/größer\n").replace("\n", line_ending)
    config = load(write_config(tmp_path, content.encode(encoding)))
    assert (config.seed_nodes, config.log_level, config.data_dir) == (("a:1", "b:1"), "debug", "/srv/größer")


def test_setting_names_accept_uppercase_hyphens_and_quotes(tmp_path):
    config = load(write_config(tmp_path, "LOG_LEVEL: debug\nLog-Format: json\n'data-dir': /a\n"))
    assert (config.log_level, config.log_format, config.data_dir) == ("debug", "json", "/a")


@pytest.mark.parametrize("duplicate_line", ["log_level: info", "LOG-LEVEL: debug", "'log_level': info"])
def test_duplicate_setting_is_rejected(tmp_path, duplicate_line):
    message = load_error(tmp_path, f"# first\nlog_level: debug\n\n{duplicate_line}\n")
    assert message == "configuration file node.yaml sets log_level twice, in lines 2 and 4: remove one of them"


def test_explicit_setting_overrides_yaml_merge_key(tmp_path):
    config = load(write_config(tmp_path, "<<: {log_level: debug, log_format: json}\nlog_level: error\n"))
    assert (config.log_level, config.log_format) == ("error", "json")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("log_format: text\n\tlog_level: debug\n", r"'\t' that cannot start any token (line 2, column 1)"),
        ("seed_nodes:\n\t- a:1\n", r"'\t' that cannot start any token (line 2, column 1)"),
        ("join: no\r\nraft_listen:\thost1: 7650\r\n", "mapping values are not allowed here (line 2, column 19)"),
        ("log_format: text\n log_level: info\n", "mapping values are not allowed here (line 2, column 11)"),
        ("backup_dir:\n log_level: info\n", "backup_dir = {'log_level': 'info'}: expected text"),
        (
            'log_format: text\ndata_dir: "/a\nlog_level: info\n',
            "while scanning a quoted scalar (line 2, column 11), found unexpected end of stream (line 4, column 1)",
        ),
        ("log_format: text\nlog_level:debug\n", "simple key (line 2, column 1), could not find expected ':'"),
        ("log_format: text\nlog_level:\u00a0debug\n", "simple key (line 2, column 1), could not find expected ':'"),
        ("\nlog_level=debug\n", "has no setting in line 2; line 2 is 'log_level=debug'; write each line"),
        ("“log_level”: debug\n", "unknown setting '“log_level”' in line 1"),
        ("raft_listen: *:7650\n", "while scanning an alias (line 1, column 14)"),
        ('data_dir: "C:\\data"\n', "found unknown escape character (line 1, column 15)"),
        ("data_dir: {{ data_dir }}\n", "found unhashable key (line 1, column 12)"),
        ("a: 1\n---\nb: 2\n", "line 2"),
        ("log_level: [debug\n", "line 1"),
        ("log_level: debug\n\0\0", "unacceptable character #x0000"),
        ("\0" * 40, "unacceptable character #x0000"),  # a power failure can leave such a file
        ("log_level: debug # größer".encode("latin-1"), "save it as UTF-8 text"),
    ],
)  # fmt: skip
def test_syntax_error_names_line_and_cause(tmp_path, content, message):
    assert message in load_error(tmp_path, content)


@pytest.mark.parametrize("mistake", ["data_dir:/srv/x", "data_dir:\u00a0/srv/x", "data_dir = /srv/x", "Data-Dir /x"])
@pytest.mark.parametrize("before", ["", "# a\n", "join: no\n"])
@pytest.mark.parametrize("after", ["", "\nlog_level: info\n", "\r\n\r\n# b\r\nlog_level: info\r\njoin: no"])
def test_syntax_error_shows_the_line_and_the_right_form(tmp_path, before, mistake, after):
    message = load_error(tmp_path, before + mistake + after)
    assert f"line {2 if before else 1} is {mistake!r}" in message
    assert message.endswith("`setting: value`, with an ordinary space after the colon")


@pytest.mark.parametrize(
    "line",
    ["secret_key:s3cr3t", "s3cr3t", "cluster_key_file:danube-cluster:s3cr3t", f"backup_dir:s3://{'A' * 20}:s3cr3t@b"],
)
def test_syntax_error_shows_no_secret(tmp_path, line):
    assert "s3cr" not in load_error(tmp_path, f"{line}\nlog_level: info\n")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("\nheartbeat: 5", "unknown setting 'heartbeat' in line 2 of node.yaml: did you mean heartbeat_ms?"),
        ("node: {log_level: info}", "unknown setting 'node' in line 1 of node.yaml: settings cannot be nested"),
        (
            "# a\nheartbeat_ms: 5",
            ("heartbeat_ms = '5': expected 10 to 10,000 ms (interval between the leader's heartbeats; line 2 of "
            "node.yaml)"),
        ),
        ("\n\nlog_level: loud", "log_level = 'loud': expected debug, info, warning or error (line 3 of node.yaml)"),
    ],
)  # fmt: skip
def test_invalid_setting_error_names_its_line(tmp_path, content, message):
    assert load_error(tmp_path, content) == message


@pytest.mark.parametrize("blank", ["\t", " \t", "\t \t"])
@pytest.mark.parametrize("line_ending", ["\n", "\r\n"])
def test_tab_means_a_space_outside_indentation(tmp_path, blank, line_ending):
    template = (
        "%YAML~1.1~\n---~\n~# a\nlog_level~:~debug~# b\n~\nlog_format:~!!str~'json'~\n~# c\n"
        "seed_nodes:~\n  -~a:1~\n  -~b:1~# d\ndata_dir:~>-~# e\n  /a\n~"
    ).replace("\n", line_ending)
    config = load(write_config(tmp_path, template.replace("~", blank)))
    assert config == load(write_config(tmp_path, template.replace("~", " ").rstrip()))


@pytest.mark.parametrize("value", ["/a\t b\t", "'/a\t b'\t", '"/a\\\t b"', "|-\n  /a\t b"])
def test_tab_inside_value_is_kept(tmp_path, value):
    assert load(write_config(tmp_path, f"data_dir:\t{value}\n")).data_dir == "/a\t b"


def test_text_that_pyyaml_accepts_keeps_its_values():
    rng = random.Random(1)
    parts = ["\t", "\t", " ", "\n", "\n  ", "\nb: ", "x", "#", "'", '"', "\\", "|\n  ", ">\n  ", "- ", "[", "]", ", "]
    accepted_count = 0
    for _ in range(3_000):
        text = "a: " + "".join(rng.choices(parts, k=rng.randrange(1, 8)))
        try:
            expected = yaml.safe_load(text)
        except yaml.YAMLError:
            continue
        assert TextLoader(text).get_single_data() == expected, text
        accepted_count += "\t" in text
    assert accepted_count > 100
