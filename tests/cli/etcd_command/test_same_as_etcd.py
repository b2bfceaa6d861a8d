"""Compares the table of flags and the parser with the real etcd 3.4 to 3.7, and fuzzes the parser.

No etcd starts here: it exits after parsing, because of `--version` or because its data directory is a file.
"""

import random
import re
import subprocess
from contextlib import suppress
from functools import cache

import pytest

from danube_raft.errors import ConfigInvalid
from danube_raft_cli.etcd_command import values
from danube_raft_cli.etcd_command.config_file import read_options_file
from danube_raft_cli.etcd_command.flags import FEATURE_GATES, FLAGS
from danube_raft_cli.etcd_command.options import (
    FlagSyntaxError,
    HelpRequested,
    apply_variables,
    parse_command_line,
    variable_name,
)
from danube_raft_cli.etcd_command.translation import translate
from danube_raft_cli.etcd_command.usage import format_help
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.suite.seeds import is_long_run, series

pytestmark = pytest.mark.process

SEEDS = series(30, long=500)
SAMPLES = {
    values.BOOL: ["true", "T", "0", "False", "tRUE", "yes", ""],
    values.UINT: ["7", "0", "010", "0x1F", "1_000", str((1 << 64) - 1), str(1 << 64), "08", "-1", "+1", "1k"],
    values.UINT32: ["4294967295", "4294967296", "0b11", "1__0", " 1"],
    values.INT: ["-1", "+0o7", "-9223372036854775808", "9223372036854775808", "1.0", "-+1", "0_7", "_1", ""],
    values.DURATION: ["1h30m", "0", "-.5s", "1.s", "3µs", "2562047h", "2562048h", "5", "1d", "1 s", ".s", "1e3s", ""],
    values.URLS: [
        "http://127.0.0.1:1", "HTTPS://[::1]:1, http://a:2", "unix://a:1", "http://:1", "http://a:", "", "http://a",
        "http://a:1/", "a:1", "http://a:1,", "ftp://a:1", "http://a:b", "http://::1:1", "http:a:1",
    ],
    values.TEXT: ["text", "", "--name", "a=b"],
}  # fmt: skip
"""By type: valid and invalid values. The first is valid."""
ODD_ARGUMENTS = ["--", "-", "", "stray", "---name=a", "-=", "--=a", "--no-such-flag", "--Name=a", "-h", "--help=false"]
CONFIGURATIONS = {
    "heartbeat-interval": ["10", "0", "0310", "0311", "0xC9", "junk", ""],
    "election-timeout": ["1000", "499", "50000", "50001", ""],
    "listen-client-urls": ["http://127.0.0.1:1", "http://host:1", "http://localhost:1,unix://a:1", "http://:1"],
    "advertise-client-urls": ["http://host:1", "http://0.0.0.0:1", "http://:1"],
    "listen-peer-urls": ["http://[::1]:1", "http://host:1", ""],
    "listen-metrics-urls": ["http://0.0.0.0:1", "http://host:1", ""],
    "initial-cluster-state": ["new", "existing", "old"],
    "auto-compaction-mode": ["revision", "hourly"],
    "feature-gates": ["InitialCorruptCheck=true", " AllBeta = 0,", "Unknown=true", "AllAlpha"],
    "log-level": ["warn", "loud"],
}


def run_etcd(version, arguments, environment=None):
    return subprocess.run(
        [etcd_program(version), *arguments], env=environment or {}, text=True, timeout=60, check=False,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip


def listed_flags(help_text):
    return set(re.findall(r"^\s*--([\w.-]+)", help_text, re.MULTILINE))


@cache
def help_of(version):
    return run_etcd(version, ["--help"]).stdout


@cache
def defined_flags(version):
    """The flags of the table that this etcd defines. Its `--help` hides some of them and lists removed ones."""
    names = FLAGS.keys() - {"version"}
    if not is_long_run():
        # Each undefined flag costs a run of etcd, so this omits those that only other versions list.
        names -= set().union(*map(listed_flags, map(help_of, ETCD_VERSIONS))) - listed_flags(help_of(version))
    while True:
        completed = run_etcd(version, ["--version", *(f"--{name}={valid_value(name)}" for name in sorted(names))])
        undefined = re.search(r"not defined: -(\S+)", completed.stdout)
        if undefined is None:
            assert completed.returncode == 0, completed.stdout
            return sorted(names)
        names.remove(undefined[1])


def valid_value(name):
    special_values = {"v2-deprecation": "write-only", "cors": "*", "feature-gates": "AllBeta=true"}
    value_type = FLAGS[name].type
    return special_values.get(name) or SAMPLES.get(value_type, value_type.placeholder.split("|"))[0]


@pytest.mark.parametrize("version", ETCD_VERSIONS)
def test_every_flag_and_gate_in_etcd_help_is_in_the_table(version):
    assert len(listed_flags(help_of(version))) > 70
    assert listed_flags(help_of(version)) <= listed_flags(format_help()) == FLAGS.keys()
    assert set(re.findall(r"(\w+)=true\|false", help_of(version))) <= FEATURE_GATES.keys()


def test_every_flag_in_the_table_exists_in_some_etcd():
    flags_of_later_3_4_releases = {"next-cluster-version-compatible"}
    assert FLAGS.keys() - set().union(*map(defined_flags, ETCD_VERSIONS)) <= {"version", *flags_of_later_3_4_releases}


def test_defaults_are_those_in_etcd_help():
    documented_defaults = dict(re.findall(r"^  --(\S+) '(.*)'$", help_of(ETCD_VERSIONS[-1]), re.MULTILINE))
    # The default 0 means that the flag is not translated unless it is specified.
    defaults = {name: flag.default for name, flag in FLAGS.items() if flag.default not in ("", "0")}
    common_names = defaults.keys() & documented_defaults.keys()
    assert len(common_names) > 15
    assert {name: defaults[name] for name in common_names} == {name: documented_defaults[name] for name in common_names}


def random_arguments(rng, names):
    arguments = []
    for _ in range(rng.randint(1, 3)):
        value_type = rng.choice([each for each in SAMPLES if any(FLAGS[name].type is each for name in names)])
        name = rng.choice([name for name in names if FLAGS[name].type is value_type])
        flag, value = rng.choice(("-", "--")) + name, rng.choice(SAMPLES[value_type])
        arguments += rng.choice([[f"{flag}={value}"]] * 4 + [[flag, value]] * 3 + [[flag], [rng.choice(ODD_ARGUMENTS)]])
    return arguments


def exit_code_after_parsing(arguments):
    try:
        parse_command_line(arguments)
    except HelpRequested:
        return 0
    except FlagSyntaxError:
        return 2
    except ConfigInvalid:
        return 1
    return 0


def test_random_command_lines_get_the_exit_code_of_etcd():
    codes = set()
    for seed in SEEDS:
        rng = random.Random(seed)
        version = rng.choice(ETCD_VERSIONS)
        # The command does not check the value of this ignored flag, whose choices differ between the versions.
        names = [name for name in defined_flags(version) if name != "v2-deprecation"]
        arguments = ["--version", *random_arguments(rng, names)]
        completed = run_etcd(version, arguments)
        assert exit_code_after_parsing(arguments) == completed.returncode, (seed, version, arguments, completed.stdout)
        codes.add(completed.returncode)
    assert codes == {0, 1, 2}


def is_accepted(arguments, environment):
    try:
        options = parse_command_line(arguments)
        apply_variables(options, environment)
        translate(options, is_new_member=False)
    except (FlagSyntaxError, ConfigInvalid):
        return False
    return True


def test_random_flags_and_variables_are_accepted_as_by_etcd(tmp_path):
    (tmp_path / "file").touch()
    verdicts = set()
    for seed in (*SEEDS, 1799141196):  # That seed overrides an invalid value.
        rng = random.Random(seed)
        arguments, environment = [f"--data-dir={tmp_path}/file"], {"ETCD_SERVICE_PORT": "1", "ETCD_VERSION": "3"}
        for name in rng.choices(list(CONFIGURATIONS), k=rng.randint(1, 3)):
            value = rng.choice(CONFIGURATIONS[name])
            if rng.random() < 0.5:
                arguments.append(f"--{name}={value}")
            else:
                environment[variable_name(name)] = value
        output = run_etcd(ETCD_VERSIONS[-1], arguments, environment).stdout
        is_accepted_by_etcd = "failed to list data directory" in output
        assert is_accepted(arguments, environment) == is_accepted_by_etcd, (seed, arguments, environment, output)
        verdicts.add(is_accepted_by_etcd)
    assert verdicts == {False, True}


def test_garbage_in_any_source_raises_only_clear_errors(tmp_path):
    fragments = [
        *(text for texts in SAMPLES.values() for text in texts),
        *"[]{},:=&*!'\"\n\t\0\udc80",
        "9" * 5_000,
        "jwt",
    ]
    path = tmp_path / "etcd.yml"
    for seed in SEEDS:
        rng = random.Random(seed)
        pairs = [(name, "".join(rng.choices(fragments, k=rng.randint(1, 3)))) for name in rng.sample(list(FLAGS), 20)]
        try:
            for name, text in pairs:
                is_accepted([f"--{name}={text}"], {})
                path.write_text(f"{name}: {text}\n", errors="surrogateescape")
                with suppress(ConfigInvalid):
                    translate(read_options_file(path), is_new_member=False)
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error
