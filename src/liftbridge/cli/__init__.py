"""The command line."""

import liftbridge

if not hasattr(liftbridge, "__version__"):
    raise SystemExit(
        "liftbridge: files of this installation are missing, as happens when liftbridge-client is "
        "uninstalled beside it; install it again with `pip install --force-reinstall --no-deps .` in its "
        "repository"
    )
