"""Generate the synchronous client and its base class from the asyncio sources. With `--check`, fail if stale.

The rules only strip the asynchronous syntax and rename, in code and docstrings alike. Write the asyncio sources so that
the result is idiomatic synchronous code: no comprehension that would only copy, and no `(await …)` inside an
expression.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

CLIENT = Path(__file__).parent.parent / "danube_raft" / "client"
GENERATED_MODULES = {
    "requests": "Request dispatch for the synchronous client: discovery, pagination, and opening watches.",
    "admin": "The synchronous client's methods for operators: nodes, snapshots, members, users and the quota.",
    "store": "The synchronous client, `MetadataStore`.",
    "election": "Leader elections for the synchronous client. An election is a lock whose value identifies the leader.",
}
"""The description of each generated module, by name. Its source is `aio/NAME.py`."""
DOCSTRING = '''\
"""Generated from `aio/{name}.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

{what}
"""
'''
RULES = (
    (r"\basync (?=def |for |with )", ""),
    (r"\bawait ", ""),
    (r"(?<=-> )AsyncGenerator\[(.*)\]", r"Generator[\1, None]"),
    (r".* import create_lock\n", ""),
    (r"\bcreate_lock\b", "Lock"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\bclient\.aio\b", "client.sync"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\ba(?=close\b|closing\b|next\b)", ""),
    (r"\b__a(?=enter__|exit__|iter__|next__)", "__"),
)


def derive(name: str) -> str:
    """Return the formatted source of one synchronous module."""
    text = (CLIENT / "aio" / f"{name}.py").read_text()
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text)
    text = re.sub(
        r'\A""".*?"""\n', DOCSTRING.format(what=GENERATED_MODULES[name], name=name), text, count=1, flags=re.DOTALL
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


for name in GENERATED_MODULES:
    target, derived = CLIENT / "sync" / f"{name}.py", derive(name)
    if not target.exists() or derived != target.read_text():
        if "--check" in sys.argv:
            sys.exit(f"error: sync/{name}.py is out of date with aio/{name}.py; run scripts/fix")
        target.write_text(derived)
