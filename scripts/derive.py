"""Writes the synchronous store and its base classes from the asynchronous ones. With `--check` it writes nothing, and fails if it would.

The rules only leave out what waits. So the asynchronous code is written in such a way that the rest is good synchronous
code: no comprehension that would only copy, no `(await …)` in the middle of an expression.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

CLIENT = Path(__file__).parent.parent / "danube_raft" / "client"
TWINS = {
    "requests": "How the synchronous store sends its requests and opens its watches.",
    "administration": "The methods of the synchronous store for operators.",
    "bulk": "The methods of the synchronous store that take many items.",
    "store": "The synchronous store: what a Python program uses.",
    "election": "Elections of the synchronous store: locks whose value shows who leads.",
}
"""By name of the synchronous module: what it is. Its source is `aio/NAME.py`."""
DOCSTRING = '''"""Generated from `aio/{name}.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

{what}
"""
'''
RULES = (
    (r"\basync (?=def |for |with )", ""),
    (r"\bawait ", ""),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\bclient\.aio\b", "client.sync"),
    (r"\baclose\b", "close"),
    (r"\b__a(?=enter__|exit__)", "__"),
)


def derive(name: str) -> str:
    """The synchronous twin of asynchronous code, in the format of the project."""
    text = (CLIENT / "aio" / f"{name}.py").read_text()
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text)
    text = re.sub(
        r'\A""".*?"""\n', DOCSTRING.format(what=TWINS[name], name=name), text, count=1, flags=re.DOTALL
    )
    for command in (("check", "--fix", "--exit-zero", "--quiet"), ("format",)):
        ruff = (
            sys.executable,
            "-m",
            "ruff",
            *command,
            "--stdin-filename",
            str(CLIENT / "sync" / f"{name}.py"),
            "-",
        )
        text = subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout  # noqa: S603 -- the project's own formatter
    return text


for name in TWINS:
    target, derived = CLIENT / "sync" / f"{name}.py", derive(name)
    if not target.exists() or derived != target.read_text():
        if "--check" in sys.argv:
            sys.exit(f"error: sync/{name}.py is out of date with aio/{name}.py; run scripts/fix")
        target.write_text(derived)
