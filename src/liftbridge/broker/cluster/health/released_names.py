"""The names under which states and impairments reach programs, which must not change.

Each is derived here from its one name in the code (`core/metadata/health.py`).
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.health import HealthState, ServerHealth, ShutdownPhase
from liftbridge.proto import cluster_pb2

_STATUS_STATES = {
    HealthState.REMOVING: cluster_pb2.REMOVING,
    HealthState.DOWN: cluster_pb2.FENCED,
    HealthState.LEAVING: cluster_pb2.DRAINING,
    HealthState.DRAINED: cluster_pb2.DRAINING,
}


def status_state(health: ServerHealth, *, has_controller: bool) -> cluster_pb2.BrokerState:
    """Return the state with which the status lists a server. It has no value for an impaired one."""
    if health.shutdown is ShutdownPhase.LEAVING and not has_controller:
        # Only a controller records the end of a stop, so the server may long have exited or restarted.
        health = replace(health, is_down=True)
    listed = (_STATUS_STATES[state] for state in health.states if state in _STATUS_STATES)
    return next(listed, cluster_pb2.ACTIVE)


def impairment_label(impairment: Impairment) -> str:
    """Return the name of an impairment in the metric `impaired` and in the status, or "" for none."""
    return impairment.name.lower() if impairment else ""
