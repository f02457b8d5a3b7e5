"""What the tests of mirrors between single servers share: short intervals, and cleaning up."""

from calls import TIMEOUT
from harness import Server
from servers import constants, metadata

from liftbridge.proto import api_pb2

POLL_INTERVAL = 0.25


def impatient() -> str:
    """Return code for `Server(prepare=...)` with which mirrors poll and report problems sooner."""
    return (
        constants(
            "broker.mirrors.copier",
            PROBLEM_DELAY=0,
            METADATA_POLL_INTERVAL=POLL_INTERVAL,
            IDLE_TIMEOUT=2 * POLL_INTERVAL,
            MAX_BACKOFF=POLL_INTERVAL,
        )
        + constants("broker.mirrors.sources", METADATA_POLL_INTERVAL=POLL_INTERVAL)
        + constants("broker.mirrors.state_copier", POLL_INTERVAL=POLL_INTERVAL)
    )


def delete_streams(server: Server) -> None:
    """Delete the streams that a test has left on a shared server, where they would go on polling."""
    api = server.api()
    for name in sorted(each.name for each in metadata(api).streamMetadata):
        if not name.startswith("__"):
            api.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
