"""Lets a child process import the modules that its test can."""

import os
import sys


def inherited() -> dict[str, str]:
    """Return the environment of this process, with its search path for modules as PYTHONPATH."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
