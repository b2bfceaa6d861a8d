"""How the scripts find a Python for .venv."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent


def test_scripts_find_python_in_path_with_spaces(tmp_path):
    directory = tmp_path / "my programs"
    directory.mkdir()
    (directory / "python3").symlink_to(sys._base_executable)
    (directory / "dirname").symlink_to(shutil.which("dirname"))
    completed = subprocess.run(
        [shutil.which("bash"), "-euc", f"source '{ROOT}/scripts/_environment'; choose_python"],
        env={"PATH": str(directory)},
        stdout=subprocess.PIPE,
        check=True,
    )
    assert completed.stdout.decode() == f"{directory}/python3\n"
