"""Generate the synchronous client and recipes from the asyncio sources. With `--check`, fail if stale.

The rules only strip the asynchronous syntax and rename, in code and docstrings alike. Write the asyncio sources so that
the result is idiomatic synchronous code: no comprehension that would only copy, and no `(await …)` inside an
expression.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "danube_raft"
GENERATED_MODULES = {
    "client/sync/requests.py": (
        "Request dispatch for the synchronous client: discovery, pagination, and opening watches."
    ),
    "client/sync/admin.py": (
        "The synchronous client's methods for operators: nodes, snapshots, members, users and the quota."
    ),
    "client/sync/store.py": "The synchronous client, `MetadataStore`.",
    "client/sync/election.py": (
        "Leader elections for the synchronous client. An election is a lock whose value identifies the leader."
    ),
    "recipes/sync/roster.py": "The clients that hold or wait for a semaphore, a read-write lock or a barrier.",
    "recipes/sync/locks.py": "The semaphore and the read-write lock.",
    "recipes/sync/barrier.py": "The barrier.",
    "recipes/sync/task_queue.py": "The task queue.",
    "recipes/sync/worker.py": "A worker of a task queue.",
}
"""The description of each generated module, by path. Its source has the same name in `aio/`."""
DOCSTRING = '''\
"""Generated from `aio/{name}` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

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
    (r"\b(client|recipes)\.aio\b", r"\1.sync"),
    (r"\basync(?=contextmanager\b)", ""),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\ba(?=close\b|closing\b|next\b)", ""),
    (r"\b__a(?=enter__|exit__|iter__|next__)", "__"),
)


def derive(target: Path, description: str) -> str:
    """Return the formatted source of one synchronous module."""
    text = (target.parent.with_name("aio") / target.name).read_text()
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text)
    docstring = DOCSTRING.format(what=description, name=target.name)
    text = re.sub(r'\A""".*?"""\n', docstring, text, count=1, flags=re.DOTALL)
    for command in (("check", "--fix", "--exit-zero", "--quiet"), ("format",)):
        ruff = (
            sys.executable,
            "-m",
            "ruff",
            *command,
            "--stdin-filename",
            str(target),
            "-",
        )
        text = subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout  # noqa: S603 -- the project's own formatter
    return text


for path, description in GENERATED_MODULES.items():
    target = PACKAGE / path
    derived = derive(target, description)
    if not target.exists() or derived != target.read_text():
        if "--check" in sys.argv:
            sys.exit(f"error: {path} is out of date with aio/{target.name}; run scripts/fix")
        target.write_text(derived)
