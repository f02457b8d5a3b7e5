"""What an operator does to the data directory of a stopped server."""

import io
from contextlib import redirect_stdout

from liftbridge.admin.recovery import planned_recovery
from liftbridge.cli.logs import log as log_command
from virtual_cluster.world import world


def accept_loss(cluster, name):
    options = log_command.parser().parse_args(["repair", str(cluster.directories[name]), "--accept-loss"])
    with redirect_stdout(io.StringIO()):
        assert options.run(options) == 0


def recover(cluster, name="s3"):
    """Return what the command lists, by stream."""
    with planned_recovery(cluster.directories[name], world.log) as recovery:
        recovery.apply()
    return {recovery.state.stream_by_id(where[0]).name: loss for where, loss in recovery.losses.items()}
