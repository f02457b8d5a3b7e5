"""The connections between the servers of a cluster."""

from __future__ import annotations

from harness import Server
from operating import Operator
from servers import until


def wait_linked(server: Server) -> None:
    """Wait until all active servers answer a server.

    A server is ready as soon as it reaches the controller. Until it has its other links too, it leaves those
    servers out when it places replicas.
    """
    operator = Operator(server)

    def all_answer() -> bool:
        return not any(
            each.cause == "silent" for broker in operator.Status().brokers for each in broker.problems
        )

    until(all_answer, alive=server.alive)
