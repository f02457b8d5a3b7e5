"""The decisions of the controller: which servers are alive, and which replicas lead their partitions.

The controller is the Raft leader. It receives the heartbeats of the servers, and proposes operations based on
them and on the state. Nothing here changes the state. Operations are agreed on, checked and applied like any
others, so a decision that is outdated by then is refused. All functions are pure: times go in, and operations
come out. The caller (`broker/cluster/health/sessions.py`) passes each heartbeat to `record_heartbeat`, and
repeats:

    for operation in decisions.poll(now):
        propose(operation)
        decisions.record_outcome(operation, now)
    sleep_until(decisions.next_poll_time())

The decisions:

- A server without a heartbeat for the session time is fenced. One that sends heartbeats again is unfenced.
  Applying these operations changes its partitions (`replicas.py`). A controller that is about to pass its
  role to a server with more links can postpone the fence by up to another session time.
- A server that shuts down is drained: other servers take over its partitions, and then it is fenced, so that
  commits do not wait for its replicas.
- A leader that its followers report as stalled is replaced (`stalled.py`).
- A partition without a leader gets one as soon as a replica with every committed message is available.
  If it has several replicas, their logs are compared first. `comparison.py` decides for how long the election
  waits for replicas that are down, in this case and in the next.
- If no such replica is left, the available replicas are asked for their log ends (`missing_log_ends`,
  `record_log_ends`), and the most complete one leads. This requires that all of `PartitionRecord.last_known`
  are back, that the stream allows unclean elections, or that an operator forces the election
  (`force_elections`).
- Partitions move away from servers that an operator has marked, and from replicas that are about to be
  removed, if another replica can lead.
- Preferred leaders take over again, a few at a time, after they have been available for a while. A server
  that was stalled or unfit waits longer, so that a recurring fault does not move them back and forth.
- A consumer group gets a new coordinator if the old one is gone, drained or impaired.

Invariants:
- A server is not fenced within the session time after a heartbeat, unless it is shutting down and drained.
  All session timeouts restart when a controller is elected or resumes after being suspended.
- While a fence operation is pending, no heartbeat of that server is confirmed. A confirmation would extend
  the server's leader lease while the fence elects other leaders.
- At most one operation about a server is pending, and at most one about the leader of a partition.
- A server that is silent or about to be fenced is not elected.
- Every returned list has a maximum length. Whatever does not fit is returned by the next call.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator, KeysView, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from liftbridge.core.metadata.broker_operations import (
    AdmitBrokerOperation,
    DrainBrokerOperation,
    FenceBrokerOperation,
    SuggestedLeaders,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.comparison import (
    Elect,
    ElectionFacts,
    LogEndPosition,
    Wait,
    choose_leader,
    judge_election,
)
from liftbridge.core.metadata.elections import LeaderCandidateRanker, is_recoverable
from liftbridge.core.metadata.groups import choose_coordinator
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operations import ChangeCoordinatorOperation, Operation
from liftbridge.core.metadata.pending_work import LeaderChangeBacklog
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, ElectionMode, LeaderChange
from liftbridge.core.metadata.replicas import preferred_leaders
from liftbridge.core.metadata.stalled import StalledLeaderTracker
from liftbridge.core.metadata.state import ClusterState

# The following durations are multiples of the server session timeout.
_POLL_INTERVAL = 1 / 8  # maximum time between two calls of `poll`
_SUSPENDED_AFTER = 1 / 2  # a longer time without a call means that this controller was suspended
_PROPOSAL_TIMEOUT = 1.0  # delay before an operation with unknown outcome is proposed again
_RETRY_DELAY = 1 / 8  # delay before a refused operation is proposed again
_MIN_UPTIME = 4.0  # time that a server must be active before leaderships return to it
_MAX_HEARTBEAT_AGE = 1 / 4  # a leadership returns to a server only if its heartbeat is this recent
_STALL_PENALTY = 200.0  # time after a stall report during which no leadership returns to the server
_REBALANCE_INTERVAL = 1 / 8  # delay between two batches of leadership transfers to preferred leaders
_COMPARISON_TIMEOUT = 1.0  # time to wait for other replicas' log ends before an eligible replica leads
_DRAIN_TIMEOUT = 4.0  # time that a stopping server waits for other replicas to be in sync
_FORCED_ELECTION_TIMEOUT = 2.0  # time for which an operator's request for an unclean election is valid

# The maximum lengths of the lists that one call returns.
MAX_BROKER_OPERATIONS = 32
MAX_CHANGES = 256  # of partition leaders, and of group coordinators
MAX_REBALANCE_CHANGES = 64
MAX_SUGGESTED_LEADERS = 4096
MAX_LOG_END_REQUESTS = 1024

_NEVER = float("-inf")


class HeartbeatResult(Enum):
    CONFIRMED = "the heartbeat is confirmed"
    FENCED = "the broker is marked as down, or is about to be"
    REGISTERED_ANEW = "a later run of this broker has registered"
    UNKNOWN = "the controller does not know this registration, or not yet"
    REMOVED = "the broker was removed from the cluster"


@dataclass(slots=True)
class _BrokerSession:
    """The controller's view of one run of a server.

    Attributes:
        first_seen: when this controller first saw the server alive. Earlier silence does not count.
        postponed_until: the time before which the controller would rather not fence it.
        leaving_since: when the server first reported that it is stopping, or None.
        yielding: whether the server is transferring its leaderships itself, and takes no new ones.
        active_since: since when the server has been active, or None.
        stalled_at: when the server last yielded, or lost partitions because its followers reported it.
    """

    epoch: int
    first_seen: float
    last_heartbeat: float = _NEVER
    postponed_until: float = _NEVER
    leaving_since: float | None = None
    yielding: bool = False
    active_since: float | None = None
    stalled_at: float = _NEVER


@dataclass(slots=True)
class _PendingProposal:
    """An operation that the controller has proposed and that has not taken effect yet.

    Attributes:
        kind: its type.
        epoch: the broker epoch or partition epoch on which it is based.
        retry_at: when the same operation may be proposed again.
        may_take_effect: true until its outcome is known.
    """

    kind: type[object]
    epoch: int
    retry_at: float
    may_take_effect: bool = True


@dataclass(frozen=True, slots=True)
class _ReportedLogEndPosition:
    """A replica's reported log end. It is valid only until the broker epoch or partition epoch changes."""

    broker_epoch: int
    epoch: int
    position: LogEndPosition


class ControllerDecisionMaker:
    """The decision logic of one controller.

    Each new controller creates a new instance, after it has applied all earlier operations. Sessions
    therefore start afresh, and the earlier silence of a server does not count.

    The response to a confirmed heartbeat carries the controller's applied index. A server extends its lease
    only after it has applied the metadata up to that index, because it may have been fenced, and so have lost
    its leaderships, without knowing it yet.

    Arguments:
        state: the metadata; read only.
        now: the time of a monotonic clock.
        session: the session timeout, in the unit of all times here.
        rebalance_leaders: whether preferred leaders take over again without a request of an operator.

    Attributes:
        forced_election_timeout: how long a request of `force_elections` stays valid.
        stalls: takes the followers' reports of stalled leaders.
    """

    def __init__(
        self, state: ClusterState, now: float, *, session: float = 3.0, rebalance_leaders: bool = True
    ) -> None:
        self._rebalance_leaders = rebalance_leaders
        self._state = state
        self._session_timeout = session
        self._awake_since = now
        self._last_poll = now
        self._poll_now = True
        self._sessions: dict[str, _BrokerSession] = {}
        self._broker_proposals: dict[str, _PendingProposal] = {}
        self._leader_proposals: dict[PartitionKey, _PendingProposal] = {}
        self._group_proposals: dict[str, _PendingProposal] = {}
        self._log_ends: dict[PartitionKey, dict[str, _ReportedLogEndPosition]] = {}
        self._pending_work = LeaderChangeBacklog(state)
        self._leaderless_since: dict[PartitionKey, float] = {}
        self._forced_at: dict[PartitionKey, float] = {}
        self._rebalanced_at = now
        self.forced_election_timeout = _FORCED_ELECTION_TIMEOUT * session
        self.stalls = StalledLeaderTracker(state, session=session)
        self._refresh_partitions(now)
        self._refresh_sessions(now)

    # -- heartbeats

    def record_heartbeat(
        self, broker: str, broker_epoch: int, now: float, *, leaving: bool = False, yielding: bool = False
    ) -> HeartbeatResult:
        """Record a server's heartbeat, and return the response.

        `leaving` means that the server is stopping and gives up its leaderships. `yielding` means that it
        is transferring them itself, because it is stopping or unfit, so it must get no new ones.
        """
        record = self._state.brokers.get(broker)
        if record is None:
            return HeartbeatResult.UNKNOWN
        if record.state is BrokerState.REMOVED:
            return HeartbeatResult.REMOVED
        if broker_epoch != record.epoch:
            return HeartbeatResult.REGISTERED_ANEW if broker_epoch < record.epoch else HeartbeatResult.UNKNOWN
        session = self._session_of(record, now)
        session.last_heartbeat = max(session.last_heartbeat, now)
        session.yielding = yielding
        if yielding:
            session.stalled_at = now
        if leaving and session.leaving_since is None:
            session.leaving_since = now
            self._poll_now = True
        if record.alive and not self._may_be_fenced(record):
            return HeartbeatResult.CONFIRMED
        self._poll_now = self._poll_now or not leaving
        return HeartbeatResult.FENCED

    def postpone_fence(self, broker: str, until: float) -> None:
        """Extend the session of a server that the next controller may reach, at most to twice its length."""
        if (session := self._sessions.get(broker)) is not None:
            session.postponed_until = until

    def record_log_ends(
        self, broker: str, broker_epoch: int, positions: Mapping[PartitionKey, LogEndPosition]
    ) -> None:
        """Record the log end positions that a server reports, ignoring any that were not requested."""
        record = self._state.brokers.get(broker)
        if record is None or record.epoch != broker_epoch:
            return
        self._refresh_partitions(self._last_poll)
        for key, position in positions.items():
            leaderless = self._pending_work.leaderless.get(key)
            if leaderless is not None and broker in self._replicas_to_ask(*leaderless):
                report = _ReportedLogEndPosition(broker_epoch, leaderless[1].epoch, position)
                self._log_ends.setdefault(key, {})[broker] = report
                self._poll_now = True

    def missing_log_ends(self) -> Mapping[str, Sequence[PartitionKey]]:
        """Return, for each server, the partitions whose log ends it still has to report for an election."""
        self._refresh_partitions(self._last_poll)
        missing: dict[str, list[PartitionKey]] = {}
        for key, (stream, partition) in self._pending_work.leaderless.items():
            reported = self._current_log_ends(key, partition)
            for broker in self._replicas_to_ask(stream, partition):
                keys = missing.setdefault(broker, [])
                if broker not in reported and len(keys) < MAX_LOG_END_REQUESTS:
                    keys.append(key)
        return {broker: keys for broker, keys in missing.items() if keys}

    def blocked_elections(self, now: float) -> Iterator[tuple[StreamRecord, PartitionRecord, Wait]]:
        """Yield the partitions with an available eligible replica that wait for log ends indefinitely."""
        self._refresh_partitions(now)
        for key, (stream, partition) in self._pending_work.leaderless.items():
            verdict = self._judge_election(key, stream, partition, now)
            if isinstance(verdict, Wait) and verdict.awaited:
                yield stream, partition, verdict

    def force_elections(self, partitions: Iterable[PartitionKey], now: float) -> None:
        """Record an operator's request for unclean elections of partitions that have no leader.

        The request holds for each partition until it has a leader or the request expires.
        """
        self._refresh_partitions(now)
        for key in partitions:
            if key in self._pending_work.leaderless:
                self._forced_at[key] = now
                self._poll_now = True

    def pending_forced_elections(self, now: float) -> KeysView[PartitionKey]:
        """Return the leaderless partitions for which an operator's forced election is still pending."""
        self._refresh_partitions(now)
        self._forced_at = {
            key: since
            for key, since in self._forced_at.items()
            if key in self._pending_work.leaderless and now < since + self.forced_election_timeout
        }
        return self._forced_at.keys()

    def record_outcome(self, operation: Operation, now: float) -> None:
        """Record that an operation from `poll` was applied, or that it can no longer take effect."""
        if isinstance(
            operation,
            FenceBrokerOperation | UnfenceBrokerOperation | AdmitBrokerOperation | DrainBrokerOperation,
        ):
            self._resolve(
                self._broker_proposals.get(operation.broker), operation, operation.broker_epoch, now
            )
        elif isinstance(operation, ChangeLeadersOperation):
            for change in operation.changes:
                proposal = self._leader_proposals.get((change.stream_id, change.partition))
                self._resolve(proposal, operation, change.epoch, now)

    def _resolve(
        self, proposal: _PendingProposal | None, operation: Operation, epoch: int, now: float
    ) -> None:
        if proposal is not None and proposal.kind is type(operation) and proposal.epoch == epoch:
            proposal.may_take_effect = False
            proposal.retry_at = min(proposal.retry_at, now + _RETRY_DELAY * self._session_timeout)

    # -- proposals

    def next_poll_time(self) -> float:
        """Return the latest time for the next call of `poll`."""
        if self._poll_now:
            return self._last_poll
        ends = (
            self._session_deadline(session)
            for broker, session in self._sessions.items()
            if self._state.registry.alive(broker) and broker not in self._broker_proposals
        )
        return max(self._last_poll, min((self._last_poll + _POLL_INTERVAL * self._session_timeout, *ends)))

    def poll(self, now: float) -> list[Operation]:
        """Return the operations that the caller must propose now, in order, and record them as pending.

        Call this no later than `next_poll_time`. A long gap between calls means that the controller was
        suspended, so all session timeouts start again.
        """
        if now - self._last_poll > _SUSPENDED_AFTER * self._session_timeout:
            self._awake_since = now
        self._last_poll = max(self._last_poll, now)
        self._poll_now = False
        self._refresh_partitions(now)
        self._refresh_sessions(now)
        self.pending_forced_elections(now)  # drops the expired requests
        operations: list[Operation] = []
        for record in list(self._state.brokers.values()):
            operation = self._broker_operation(record, now)
            if operation is None:
                continue
            if len(operations) == MAX_BROKER_OPERATIONS:
                self._poll_now = True
                break
            self._broker_proposals[record.id] = _PendingProposal(
                type(operation), record.epoch, self._retry_time(now)
            )
            operations.append(operation)
        for withdrawal in self.stalls.poll(now):
            self._sessions[withdrawal.broker].stalled_at = now
            operations.append(withdrawal)
        changes = self._leader_changes(now)
        for change in changes:
            proposal = _PendingProposal(ChangeLeadersOperation, change.epoch, self._retry_time(now))
            self._leader_proposals[change.stream_id, change.partition] = proposal
        if changes:
            operations.append(ChangeLeadersOperation(tuple(changes)))
        operations += self._coordinator_changes(now)
        return operations

    # -- servers

    def _broker_operation(self, record: RegisteredBroker, now: float) -> Operation | None:
        """Return the operation to propose about a server, if any."""
        session = self._sessions.get(record.id)
        proposal = self._broker_proposals.get(record.id)
        if proposal is not None:
            if now < proposal.retry_at:
                return None
            if proposal.may_take_effect and proposal.kind is FenceBrokerOperation:
                # The earlier fence proposal may still be committed, so repeat it until it is.
                return self._fence(record, now)
            del self._broker_proposals[record.id]
        if session is None or session.epoch != record.epoch or record.state is BrokerState.REMOVED:
            return None
        if not record.alive:
            if session.last_heartbeat + self._session_timeout > now and session.leaving_since is None:
                return self._admit(record)
            # A restarted server stays in its ISRs. If it then sends no heartbeats, it blocks commits there,
            # so it must be fenced to remove it from the ISRs.
            blocks_commits = self._state.in_sync(record.id) > 0 and self._is_silent(record, now)
            return self._fence(record, now) if blocks_commits else None
        if self._is_silent(record, now) or self._is_drained(record, session, now):
            return self._fence(record, now)
        if session.leaving_since is not None and record.state is BrokerState.ACTIVE:
            return DrainBrokerOperation(record.id, record.epoch, self._suggested_leaders(record.id, now))
        return None

    def _admit(self, record: RegisteredBroker) -> AdmitBrokerOperation | UnfenceBrokerOperation:
        """Return the operation that unfences a server.

        If the server shares a partition with other servers, that is `AdmitBrokerOperation`, which leaves
        elections until the controller has compared the replicas' logs.
        """
        shares = any(
            record.id in partition.replicas and len(partition.replicas) > 1
            for _, partition in self._partitions()
        )
        if shares:
            return AdmitBrokerOperation(record.id, record.epoch)
        return UnfenceBrokerOperation(record.id, record.epoch)

    def _fence(self, record: RegisteredBroker, now: float) -> FenceBrokerOperation:
        return FenceBrokerOperation(record.id, record.epoch, self._suggested_leaders(record.id, now))

    def _is_drained(self, record: RegisteredBroker, session: _BrokerSession, now: float) -> bool:
        """Whether a stopping server may be fenced now.

        The server must lead no partition that another server could lead, and no partition may fall below its
        minimum ISR while another replica could still join.
        """
        if session.leaving_since is None or record.state is not BrokerState.DRAINING:
            return False
        if now >= session.leaving_since + _DRAIN_TIMEOUT * self._session_timeout:
            return True
        fit = {
            broker
            for broker in self._state.brokers
            if broker != record.id and self._accepts_leadership(broker, now)
        }
        for stream, partition in self._partitions():
            others = [broker for broker in partition.replicas if broker in fit]
            if partition.leader == record.id and others:
                return False
            staying = len(partition.isr) - 1
            may_grow = any(broker not in partition.isr for broker in others)
            if (
                record.id in partition.isr
                and staying < partition.required_isr(stream.guarantees)
                and may_grow
            ):
                return False
        return True

    def _suggested_leaders(self, broker: str, now: float) -> SuggestedLeaders:
        """Suggest new leaders for a server's partitions, avoiding unresponsive and stopping servers."""
        records = self._state.brokers
        avoided = {
            broker
            for broker in records
            if self._state.registry.alive(broker) and not self._accepts_leadership(broker, now)
        }
        avoided.discard(broker)
        if not avoided:
            return ()
        leader_counts = self._leader_counts()
        ranker = LeaderCandidateRanker(self._state.registry, leader_counts)
        suggested: list[tuple[uuid.UUID, int, str]] = []
        for stream, partition in self._partitions():
            if partition.leader == broker and avoided.intersection(partition.isr):
                fit = [replica for replica in partition.isr if replica != broker and replica not in avoided]
                best = ranker.best(partition, fit)
                if best:
                    leader_counts[best] += 1
                    suggested.append((stream.stream_id, partition.id, best))
            if len(suggested) == MAX_SUGGESTED_LEADERS:
                break
        return tuple(suggested)

    def _refresh_sessions(self, now: float) -> None:
        """Start sessions for live servers, and drop completed proposals."""
        for record in self._state.brokers.values():
            if record.alive:
                session = self._session_of(record, now)
                if record.state is not BrokerState.ACTIVE:
                    session.active_since = None
                elif session.active_since is None:
                    session.active_since = now
            elif self._state.in_sync(record.id) > 0:
                self._session_of(record, now).active_since = None
            elif record.id in self._sessions:
                self._sessions[record.id].active_since = None
            proposal = self._broker_proposals.get(record.id)
            if proposal is not None and _is_broker_proposal_settled(
                proposal, record, self._state.in_sync(record.id) > 0
            ):
                del self._broker_proposals[record.id]
        for broker in self._sessions.keys() - self._state.brokers.keys():
            del self._sessions[broker]
            self._broker_proposals.pop(broker, None)

    def _session_of(self, record: RegisteredBroker, now: float) -> _BrokerSession:
        session = self._sessions.get(record.id)
        if session is None or session.epoch != record.epoch:
            session = self._sessions[record.id] = _BrokerSession(record.epoch, now)
        return session

    def _session_deadline(self, session: _BrokerSession) -> float:
        deadline = max(session.first_seen, session.last_heartbeat, self._awake_since) + self._session_timeout
        return max(deadline, min(session.postponed_until, deadline + self._session_timeout))

    def _is_silent(self, record: RegisteredBroker, now: float) -> bool:
        session = self._sessions.get(record.id)
        if session is None or session.epoch != record.epoch:
            return False
        return now >= self._session_deadline(session)

    def _may_be_fenced(self, record: RegisteredBroker) -> bool:
        """Whether a proposal to fence the server in its current epoch may still take effect."""
        proposal = self._broker_proposals.get(record.id)
        return (
            proposal is not None
            and proposal.kind is FenceBrokerOperation
            and proposal.may_take_effect
            and proposal.epoch == record.epoch
        )

    def _may_lead(self, broker: str, now: float) -> bool:
        """Whether a server may be elected: it is alive, sends heartbeats and is not about to be fenced."""
        record = self._state.brokers.get(broker)
        return (
            record is not None
            and record.alive
            and not self._is_silent(record, now)
            and not self._may_be_fenced(record)
        )

    def _accepts_leadership(self, broker: str, now: float) -> bool:
        """Whether a server may be elected partition leader and is not shutting down."""
        session = self._sessions.get(broker)
        return (
            self._may_lead(broker, now)
            and self._state.brokers[broker].state is BrokerState.ACTIVE
            and (session is None or (session.leaving_since is None and not session.yielding))
        )

    # -- leaders

    def _leader_changes(self, now: float) -> list[LeaderChange]:
        for key in [*self._leader_proposals]:
            if self._is_leader_proposal_settled(key, now):
                del self._leader_proposals[key]
        changes: dict[PartitionKey, LeaderChange] = {}
        for change in self._needed_leader_changes(now):
            key = (change.stream_id, change.partition)
            if key in self._leader_proposals or key in changes:
                continue
            if len(changes) == MAX_CHANGES:
                self._poll_now = True
                break
            changes[key] = change
        return list(changes.values())

    def _is_leader_proposal_settled(self, key: PartitionKey, now: float) -> bool:
        """Whether a partition's proposed leader change has taken effect, is obsolete, or may be retried."""
        proposal = self._leader_proposals[key]
        stream = self._state.stream_by_id(key[0])
        if stream is None or key[1] >= len(stream.partitions):
            return True
        return stream.partitions[key[1]].epoch != proposal.epoch or now >= proposal.retry_at

    def _needed_leader_changes(self, now: float) -> Iterator[LeaderChange]:
        """Yield the partition leader changes to propose, the most urgent first."""
        leader_counts = self._leader_counts()
        ranker = LeaderCandidateRanker(self._state.registry, leader_counts)
        for key, (stream, partition) in self._pending_work.leaderless.items():
            if key in self._leader_proposals:
                continue
            if (leader := self.stalls.successor(key)) in partition.elr and self._may_lead(leader, now):
                mode = ElectionMode.CLEAN
            elif isinstance(verdict := self._judge_election(key, stream, partition, now), Elect):
                leader, mode = choose_leader(partition, verdict, ranker)
            else:
                continue
            if leader:
                leader_counts[leader] += 1
                yield LeaderChange(stream.stream_id, partition.id, partition.epoch, leader, mode)
        yield from self._transfer_changes(ranker, leader_counts, now)
        if self._rebalance_leaders:
            yield from self._rebalance_changes(now)

    def _judge_election(
        self, key: PartitionKey, stream: StreamRecord, partition: PartitionRecord, now: float
    ) -> Elect | Wait:
        forced_at = self._forced_at.get(key)
        facts = ElectionFacts(
            available={broker for broker in partition.replicas if self._may_lead(broker, now)},
            reports=self._current_log_ends(key, partition),
            compares_logs=len(partition.replicas) > 1,
            is_grace_over=now >= self._end_of_grace(key, partition, now),
            recovery_candidates=self._recovery_candidates(stream, partition),
            is_recoverable=is_recoverable(partition, self._state.registry),
            allows_unclean=stream.guarantees.unclean_election,
            leaderless_for=(now - self._leaderless_since[key]) / self._session_timeout,
            forced_for=None if forced_at is None else (now - forced_at) / self._session_timeout,
        )
        return judge_election(partition, facts)

    def _end_of_grace(self, key: PartitionKey, partition: PartitionRecord, now: float) -> float:
        """Return until when an election waits for absent replicas even if it could do without them.

        A replica that has just restarted may have the longest log, so it gets time to report its log end. The
        wait is capped, so that repeated restarts cannot delay the election forever.
        """
        first_seen = [
            self._sessions[broker].first_seen for broker in partition.replicas if broker in self._sessions
        ]
        since = max(min(first_seen, default=now), self._leaderless_since[key])
        timeout = _COMPARISON_TIMEOUT * self._session_timeout
        return min(max([since, *first_seen]) + timeout, since + 2 * timeout)

    def _transfer_changes(
        self, ranker: LeaderCandidateRanker, leader_counts: dict[str, int], now: float
    ) -> Iterator[LeaderChange]:
        """Replace leaders that are stopping, drained, being removed, or about to lose their replica.

        A server that is drained or being removed is chosen only if no other server can lead, and never to
        replace a running leader that is itself drained or being removed.
        """
        brokers = self._state.brokers
        for stream, partition in self._pending_work.needing_transfer.values():
            if not self._may_lead(partition.leader, now):
                continue
            leader = brokers[partition.leader]
            allows_marked = leader.state is BrokerState.DRAINING or not leader.marked
            fit = [
                broker
                for broker in partition.isr
                if broker != leader.id
                and broker not in partition.removing
                and self._accepts_leadership(broker, now)
                and (allows_marked or brokers[broker].serves)
            ]
            best = ranker.best(partition, fit)
            if best:
                leader_counts[best] += 1
                yield LeaderChange(stream.stream_id, partition.id, partition.epoch, best)

    def _rebalance_changes(self, now: float) -> Iterator[LeaderChange]:
        """Transfer some leaderships back to their preferred leaders."""
        if now < self._rebalanced_at + _REBALANCE_INTERVAL * self._session_timeout:
            return
        self._rebalanced_at = now
        count = 0
        for change in preferred_leaders(self._pending_work.displaced.values(), self._state.registry):
            session = self._sessions.get(change.leader)
            if (
                session is not None
                and session.active_since is not None
                and now >= session.active_since + _MIN_UPTIME * self._session_timeout
                and now >= session.stalled_at + _STALL_PENALTY * self._session_timeout
                and now < session.last_heartbeat + _MAX_HEARTBEAT_AGE * self._session_timeout
                and self._accepts_leadership(change.leader, now)
                and (change.stream_id, change.partition) not in self._leader_proposals
            ):
                yield change
                count += 1
                if count == MAX_REBALANCE_CHANGES:
                    return

    def _replicas_to_ask(self, stream: StreamRecord, partition: PartitionRecord) -> tuple[str, ...]:
        """Return the replicas of a leaderless partition that are asked for their log ends."""
        alive = self._state.registry.alive
        if len(partition.replicas) > 1 and any(map(alive, partition.elr)):
            return tuple(filter(alive, partition.replicas))
        return self._recovery_candidates(stream, partition)

    def _recovery_candidates(self, stream: StreamRecord, partition: PartitionRecord) -> tuple[str, ...]:
        """Return the candidates for an election that may lose data, or () if no such election may be held."""
        brokers = self._state.registry
        if is_recoverable(partition, brokers):
            return partition.last_known
        allowed = stream.guarantees.unclean_election or (stream.stream_id, partition.id) in self._forced_at
        if not allowed or any(brokers.alive(broker) for broker in partition.elr):
            return ()
        return tuple(broker for broker in partition.replicas if brokers.alive(broker))

    def _current_log_ends(self, key: PartitionKey, partition: PartitionRecord) -> dict[str, LogEndPosition]:
        """Return the log ends that were reported in the current partition epoch and broker epochs."""
        brokers = self._state.brokers
        return {
            broker: report.position
            for broker, report in self._log_ends.get(key, {}).items()
            if report.epoch == partition.epoch
            and broker in brokers
            and brokers[broker].epoch == report.broker_epoch
        }

    # -- consumer groups

    def _coordinator_changes(self, now: float) -> Iterator[Operation]:
        """Replace group coordinators that are dead or impaired, or that are being drained or removed."""
        brokers = self._state.brokers
        staying = [broker for broker in brokers if self._accepts_leadership(broker, now)]
        serving = [broker for broker in staying if brokers[broker].duties.coordinates_groups]
        gone = {
            broker.id
            for broker in brokers.values()
            if not broker.alive or (serving and not broker.duties.coordinates_groups)
        }
        orphans = [group for group in self._state.groups.values() if group.coordinator in gone]
        self._group_proposals = {
            group.group_id: proposal
            for group in orphans
            if (proposal := self._group_proposals.get(group.group_id)) is not None
            and proposal.epoch == group.epoch
            and now < proposal.retry_at
        }
        for group in orphans:
            if not staying or len(self._group_proposals) >= MAX_CHANGES:
                return
            if group.group_id not in self._group_proposals:
                proposal = _PendingProposal(ChangeCoordinatorOperation, group.epoch, self._retry_time(now))
                self._group_proposals[group.group_id] = proposal
                coordinator = choose_coordinator(serving or staying, self._state.coordinated)
                yield ChangeCoordinatorOperation(group.group_id, coordinator, group.epoch)

    # -- the state

    def _refresh_partitions(self, now: float) -> None:
        """Update the sets of partitions that need a new leader, if the metadata has changed."""
        if not self._pending_work.update():
            return
        leaderless = self._pending_work.leaderless
        self._leaderless_since = {key: self._leaderless_since.get(key, now) for key in leaderless}
        for key in self._log_ends.keys() - leaderless.keys():
            del self._log_ends[key]

    def _partitions(self) -> Iterator[tuple[StreamRecord, PartitionRecord]]:
        for stream in self._state.streams.values():
            for partition in stream.partitions:
                yield stream, partition

    def _leader_counts(self) -> dict[str, int]:
        """Return a new dict with the number of partitions that each server leads."""
        return {broker: self._state.load(broker).leaders for broker in self._state.brokers}

    def _retry_time(self, now: float) -> float:
        return now + _PROPOSAL_TIMEOUT * self._session_timeout


def _is_broker_proposal_settled(proposal: _PendingProposal, record: RegisteredBroker, in_sync: bool) -> bool:
    """Whether a proposed operation on a server has taken effect or is obsolete.

    `in_sync` is true if the server is in the ISR of any partition.
    """
    if record.epoch != proposal.epoch or record.state is BrokerState.REMOVED:
        return True
    if proposal.kind in (UnfenceBrokerOperation, AdmitBrokerOperation):
        return record.alive
    if proposal.kind is FenceBrokerOperation:
        return not record.alive and not in_sync
    return record.state is not BrokerState.ACTIVE
