"""What `import`, `export` and `restore` leave out. They exit with 0 only if that is nothing, or the user accepts it."""

from __future__ import annotations

from typing import Annotated

from ..exit_codes import FAILED
from ..options import option_without_env
from ..output import fail

SKIP_OPTION = "--skip-unsupported"
SkipUnsupportedOption = Annotated[
    bool, option_without_env(None, "Leave out what cannot be copied, and still exit with code 0.", SKIP_OPTION)
]
IncludeLeasedOption = Annotated[
    bool, option_without_env(None, "Also take keys from the live lease of another client.", "--include-leased")
]


def fail_for_omissions(omitted_count: int, skip_unsupported: bool, dry_run: bool = False) -> None:
    """Exit with an error if keys, users or roles were left out. The caller has already reported them."""
    if omitted_count and not skip_unsupported:
        verb = "would be" if dry_run else "is"
        fail(
            f"the copy {verb} incomplete: {omitted_count:,} left out, as reported. To accept that, pass {SKIP_OPTION}",
            FAILED,
        )
