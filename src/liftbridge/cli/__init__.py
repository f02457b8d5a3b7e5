"""The `liftbridge` command line: argument parsing and output. `liftbridge.admin` has the operations."""

import liftbridge

if not hasattr(liftbridge, "__version__"):
    raise SystemExit(
        "liftbridge: this installation is missing files, which happens when liftbridge-client is "
        "uninstalled from the same environment; reinstall it with `pip install --force-reinstall --no-deps "
        ".` in its repository"
    )

COMPLETING = "_ARGCOMPLETE"
"""The variable that is set when a shell runs this program to complete a line."""
