"""The versions of the installed package, which identifies the build, of the etcd API and of the Python interpreter."""

import platform
import sysconfig
from importlib.metadata import PackageNotFoundError, version

ETCD_VERSION = "3.6.0"
"""The etcd version whose API the etcd port implements. Clients use it for feature detection."""

try:
    __version__ = version("danube-raft")
except PackageNotFoundError:
    __version__ = "unknown"  # the directory was copied, not installed


def describe_interpreter() -> str:
    """Return the Python version, with a note if the build is unoptimised, which costs a node about 20% more CPU time.

    Linux distributions optimise their interpreters (prefix /usr) without recording it in CONFIG_ARGS.
    """
    configure_args = str(sysconfig.get_config_var("CONFIG_ARGS"))
    is_optimized = "--enable-optimizations" in configure_args or "'--prefix=/usr'" in configure_args
    return platform.python_version() + ("" if is_optimized else ", built without optimisation")
