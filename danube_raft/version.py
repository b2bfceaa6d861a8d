"""The version of the installed package, which identifies the build, and the version of the Python interpreter."""

import platform
import sysconfig
from importlib.metadata import PackageNotFoundError, version

try:
    __version__ = version("danube-raft")
except PackageNotFoundError:
    __version__ = "unknown"  # the folder was copied, not installed


def interpreter() -> str:
    """Return the Python version, with a note if the build is unoptimised, which costs a node about 20% more CPU time.

    Linux distributions optimise their interpreters (prefix /usr) without recording it in CONFIG_ARGS.
    """
    built_with = str(sysconfig.get_config_var("CONFIG_ARGS"))
    is_optimised = "--enable-optimizations" in built_with or "'--prefix=/usr'" in built_with
    return platform.python_version() + ("" if is_optimised else ", built without optimisation")
