"""Describes the Python that runs a benchmark, because its version and build change every figure."""

from __future__ import annotations

import platform
import sysconfig


def describe_interpreter() -> str:
    """Returns a text such as `Python 3.14.8, built with profile-guided optimisation`."""
    built = "with" if _is_optimised() else "without"
    return f"Python {platform.python_version()}, built {built} profile-guided optimisation"


def _is_optimised() -> bool:
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return True
    # Debian and Ubuntu optimise the program on these processors, but record the options of their
    # separate build of libpython.
    is_debians = "deb_system" in sysconfig.get_scheme_names()
    return is_debians and platform.machine() in {"x86_64", "aarch64"}
