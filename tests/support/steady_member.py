"""Adapts a server whose session timeout is so long that starvation never looks like a failure.

`servers.py` runs this file in the process before the server starts. Such a server would also be slow to
notice real failures, so it gets what only a test can know: which processes have really exited.

- The Raft clock runs faster while no controller has a live majority, so elections take as long as by default.
- The session of a server that `Servers.crash` has killed expires at once. Its lease has died with it.
- Raft ticks and the heartbeats of Raft, links and sessions are less frequent, because they are most of what
  an idle cluster costs. The lease is longer, since the answers to those heartbeats extend it.
- A leadership transfer waits longer for a starved server to block its publishers, which keeps their order.
"""

import functools
import math
import os
from pathlib import Path

from liftbridge.broker.metadata import raft_node
from liftbridge.broker.partitions import leadership_transfer
from liftbridge.broker.peers import link_limits
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata import controller_decisions
from liftbridge.core.raft import RaftStateMachine

TICK_SECONDS = 0.2
RAFT_HEARTBEAT_SECONDS = 0.6
LINK_HEARTBEAT_SECONDS = 1.5
SESSION_HEARTBEAT_SECONDS = 1.0
LEASE_SECONDS = 4.5  # below the session timeout, so that only a leader without a lease is fenced
SPEEDUP = 5  # the session timeout of `NO_FAILOVER` divided by the default


def adapt(directory: str, server_id: str) -> None:
    """Patch this process. The servers of a cluster share `directory`."""
    Path(directory, f"{server_id}.crashed").unlink(missing_ok=True)
    _reduce_idle_work()
    _replace_dead_controllers(Path(directory))
    _expire_crashed_sessions(Path(directory))
    controller_decisions._RETRY_DELAY /= SPEEDUP
    leadership_transfer.BLOCK_TIMEOUT *= SPEEDUP


def _reduce_idle_work() -> None:
    FailureDetectionTimeouts.raft_tick = TICK_SECONDS
    raft_node.IDLE_TICK_FACTOR = 1
    FailureDetectionTimeouts.raft_heartbeat_interval = RAFT_HEARTBEAT_SECONDS
    link_limits.HEARTBEAT_INTERVAL = LINK_HEARTBEAT_SECONDS
    FailureDetectionTimeouts.lease = LEASE_SECONDS
    FailureDetectionTimeouts.heartbeat_interval = SESSION_HEARTBEAT_SECONDS


def _replace_dead_controllers(directory: Path) -> None:
    create, tick = RaftStateMachine.__init__, RaftStateMachine.tick

    def pid_of(node: int) -> int:
        try:
            return int((directory / f"{node}.pid").read_text())
        except (FileNotFoundError, ValueError):
            return os.getpid()  # a server without these patches counts as running

    @functools.cache
    def pid_of_leader(node: int, term: int) -> int:
        """A restarted node has another process, which does not lead in the same term."""
        return pid_of(node)

    def has_controller(core: RaftStateMachine) -> bool:
        if core.leader != core.node_id:
            return core.leader is not None and _runs(pid_of_leader(core.leader, core.term))
        voters = core.members.voters
        return 2 * sum(_runs(pid_of(node)) for node in voters) > len(voters)

    def create_and_announce(self, *arguments, **options) -> None:
        create(self, *arguments, **options)
        (directory / f"{self.node_id}.pid").write_text(str(os.getpid()))

    def tick_faster_without_leader(self, jitter: int) -> None:
        for _ in range(1 if has_controller(self) else SPEEDUP):
            tick(self, jitter)

    RaftStateMachine.__init__, RaftStateMachine.tick = create_and_announce, tick_faster_without_leader


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def _expire_crashed_sessions(directory: Path) -> None:
    silent = controller_decisions.ControllerDecisionMaker._silent

    def silent_or_crashed(self, record, now: float) -> bool:
        session = self._sessions.get(record.id)
        if session is not None and (directory / f"{record.id}.crashed").exists():
            session.last_heartbeat = -math.inf  # a recent one would unfence it again
            return True
        return silent(self, record, now)

    controller_decisions.ControllerDecisionMaker._silent = silent_or_crashed
