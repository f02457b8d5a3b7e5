"""The faults of the search: how each begins and ends, and how long it may stop the cluster.

Invariant: `outage` is the limit for a cluster of at least three servers that has no other fault.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio
from chaos.progress import DISK_SECONDS, NATS_SECONDS

from virtual_cluster.cluster import Cluster
from virtual_cluster.damage import DAMAGES, LOG_FILES, SERVER_FILES, back_up, damage_files
from virtual_cluster.disk import JOURNAL, LOGS
from virtual_cluster.nats import NatsCluster
from virtual_cluster.world import world

Action = Callable[[Cluster, str], None]
MIRROR = "m1"  # the server of the other cluster
FAILOVER_SECONDS = 10.0
LAG_SECONDS = 20.0  # a follower may lag for 15 s before it leaves the in-sync replicas
# A server exits if it learns too late that its directory is outdated, or cannot copy its damaged metadata.
REASONS_TO_EXIT = ("outdated copy. Restart this server", "ControllerStartError")


@dataclass(frozen=True)
class Fault:
    """A fault of one server.

    Attributes:
        outage: the seconds until acks resume. Infinite if they need not.
        loses_data: whether the server loses what it has confirmed. Two such faults may lose messages.
        harmless: whether leadership must stay where it is.
        unready: whether the server must report that it is not ready.
    """

    begin: Action
    end: Action
    outage: float = FAILOVER_SECONDS
    loses_data: bool = False
    harmless: bool = False
    unready: bool = False


# Processes and machines.


def _restart(cluster: Cluster, name: str) -> None:
    if cluster.is_alive(name):
        cluster.kill(name)
    cluster.start(name)


def _lose_power(cluster: Cluster, name: str) -> None:
    """Nothing closes the connections of a machine without power."""
    cluster.network.cut(name, *cluster.others(name), *cluster.nats_cluster.names, "client", MIRROR)
    cluster.kill(name, power_lost=True, torn=world.choices.random() < 0.7)


def _restore_power(cluster: Cluster, name: str) -> None:
    cluster.network.heal(name)
    _restart(cluster, name)


def _set_wrong_clock(cluster: Cluster, name: str) -> None:
    cluster.machines[name].set_clock(world.choices.choice((-1, 1)) * world.choices.choice((3, 60, 1800)))


# Lost and damaged files.


def _copy_of(name: str) -> Path:
    return Path(f"copy-of-{name}")


def copy_disks(cluster: Cluster) -> None:
    """Take the copies for "old-copy" and for older files, as snapshots of running machines."""
    for name in cluster.names:
        shutil.copytree(cluster.directories[name], _copy_of(name))


def _lose_disk(cluster: Cluster, name: str) -> None:
    cluster.kill(name)
    world.log(f"delete the data directory of {name}")
    shutil.rmtree(cluster.directories[name])


def _restore_old_copy(cluster: Cluster, name: str) -> None:
    _lose_disk(cluster, name)
    world.log(f"restore the old copy of {name}")
    shutil.copytree(_copy_of(name), cluster.directories[name])


def _restart_with_damage(*files: str) -> Action:
    """Draw one of these kinds of files and a kind of damage, for all logs that two other servers have.

    The damage search excuses the loss of messages that were acked just before a kill, but the checks of the
    workload cannot. A server that has not finished its shutdown therefore keeps the ends of its logs.
    """

    def restart(cluster: Cluster, name: str) -> None:
        damages = ("flip-start", "flip-middle") if cluster.is_alive(name) else DAMAGES
        cluster.kill(name)
        file, damage = world.choices.choice(files), world.choices.choice(damages)
        world.log(f"damage of {name}: {file}, {damage}")
        directory, copy = cluster.directories[name], _copy_of(name)
        logs = [log for log in sorted(directory.glob("streams/*/*/")) if _is_replicated(cluster, name, log)]
        backup = {directory / path.relative_to(copy): content for path, content in back_up(copy).items()}
        damage_files(directory, logs, file, damage, [backup])
        restart_supervised(cluster, name)

    return restart


def _restart_with_stray_segments(cluster: Cluster, name: str) -> None:
    """A segment under a wrong name makes its log unreadable, so the server has to replace all of it."""
    cluster.kill(name)
    for path in cluster.directories[name].glob(f"streams/*/*/{0:020}.log"):
        if _is_replicated(cluster, name, path.parent):
            world.log(f"copy {path} to a wrong name")
            shutil.copy(path, path.with_name(f"{10**9:020}.log"))
    cluster.start(name)


def _is_replicated(cluster: Cluster, name: str, log: Path) -> bool:
    others = (cluster.directories[other].joinpath(*log.parts[-3:]) for other in cluster.others(name))
    return sum(map(Path.exists, others)) > 1


def restart_supervised(cluster: Cluster, name: str) -> None:
    """Start a server again whenever it exits for one of the documented reasons, as systemd would."""

    async def supervise() -> None:
        began = len(world.lines)
        error = await cluster.wait_exit(name)
        logged = "".join(line for line in world.lines[began:] if name in line)
        if any(reason in logged for reason in REASONS_TO_EXIT):
            await trio.sleep(1)
            if not cluster.is_alive(name):
                restart_supervised(cluster, name)
        elif error is not None and not cluster.disks[name].fails:
            raise error

    _restart(cluster, name)
    cluster.tasks.start_soon(supervise)


# Syncs.


def _repair_disk(cluster: Cluster, name: str) -> None:
    cluster.disks[name].repair()


def _slow(seconds: float, outage: float) -> Fault:
    return Fault(lambda cluster, name: cluster.disks[name].slow_down(seconds), _repair_disk, outage)


def _hang(only: str | None = None) -> Fault:
    return Fault(
        lambda cluster, name: cluster.disks[name].hang(only=only),
        _repair_disk,
        DISK_SECONDS,
        unready=not only,
    )


def _fail(end: Action, only: str | None = None) -> Fault:
    return Fault(lambda cluster, name: cluster.disks[name].fail(only=only), end, DISK_SECONDS)


# The network.


def _cut_outgoing(cluster: Cluster, name: str) -> None:
    for other in cluster.others(name):
        cluster.network.cut_one_way(name, other)


def _cut_incoming(cluster: Cluster, name: str) -> None:
    for other in cluster.others(name):
        cluster.network.cut_one_way(other, name)


def _cut_one_link(cluster: Cluster, name: str) -> None:
    cluster.network.cut(name, world.choices.choice(cluster.others(name)))


def _delay_links(seconds: float) -> Action:
    return lambda cluster, name: cluster.network.delay(name, cluster.others(name), seconds)


def _forget_servers(cluster: Cluster, name: str) -> None:
    for other in cluster.others(name):
        cluster.network.forget(name, other)
        cluster.network.forget(other, name)


def _heal(cluster: Cluster, name: str) -> None:
    cluster.network.heal(name, *cluster.others(name), *cluster.nats_cluster.names)


def _heal_nats(cluster: Cluster, name: str) -> None:
    cluster.network.heal(name, *cluster.nats_cluster.names)


def _forget_nats(cluster: Cluster, name: str) -> None:
    for nats in cluster.nats_cluster.names:
        cluster.network.forget(name, nats)


def _nothing(cluster: Cluster, name: str) -> None:
    pass


# The NATS server that a server prefers.


def _at_its_nats(action: Callable[[NatsCluster, str], None]) -> Action:
    return lambda cluster, name: action(cluster.nats_cluster, cluster.nats_of(name))


_repair_nats = _at_its_nats(NatsCluster.repair)


def _lose_power_with_nats(cluster: Cluster, name: str) -> None:
    cluster.nats_cluster.kill_machine(cluster.nats_of(name))
    _lose_power(cluster, name)


def _restore_power_with_nats(cluster: Cluster, name: str) -> None:
    _repair_nats(cluster, name)
    _restore_power(cluster, name)


PROCESS_FAULTS = {
    "kill": Fault(Cluster.kill, _restart),
    "stop": Fault(Cluster.stop, _restart),
    "pause": Fault(Cluster.pause, Cluster.resume),
    "power-loss": Fault(_lose_power, _restore_power),
}
FILE_FAULTS = {
    "lost-disk": Fault(_lose_disk, _restart, loses_data=True),
    "old-copy": Fault(_restore_old_copy, restart_supervised, loses_data=True),
    "stray-segments": Fault(Cluster.stop, _restart_with_stray_segments, loses_data=True),
}
# Each of these draws from the kinds of damage.py.
DAMAGE_FAULTS = {
    "damaged-logs": Fault(Cluster.stop, _restart_with_damage(*LOG_FILES), loses_data=True),
    "damaged-server-files": Fault(Cluster.stop, _restart_with_damage(*SERVER_FILES), loses_data=True),
}
DISK_FAULTS = {
    "slow-syncs": _slow(0.2, FAILOVER_SECONDS),
    "very-slow-syncs": _slow(2.5, LAG_SECONDS),
    "syncs-hang": _hang(),
    "log-syncs-hang": _hang(LOGS),
    "journal-syncs-hang": _hang(JOURNAL),
    "syncs-fail": _fail(_repair_disk),
    "log-syncs-fail": _fail(_repair_disk, LOGS),
    "journal-syncs-fail": _fail(_repair_disk, JOURNAL),
    "full-disk": Fault(lambda cluster, name: cluster.disks[name].fill(), _repair_disk, DISK_SECONDS),
}
NETWORK_FAULTS = {
    "cut-off": Fault(Cluster.cut_off, _heal, unready=True),
    "cut-from-servers": Fault(
        lambda cluster, name: cluster.cut_off(name, keep_nats=True), _heal, unready=True
    ),
    "cut-outgoing": Fault(_cut_outgoing, _heal, unready=True),
    "cut-incoming": Fault(_cut_incoming, _heal, unready=True),
    "cut-one-link": Fault(_cut_one_link, _heal, LAG_SECONDS),
    "slow-links": Fault(_delay_links(0.3), _delay_links(0)),
    "links-forgotten": Fault(_forget_servers, _nothing),
}
OTHER_FAULTS = {
    "nats-refused": Fault(Cluster.lose_nats, _heal_nats, NATS_SECONDS, unready=True),
    "nats-silent": Fault(
        lambda cluster, name: cluster.lose_nats(name, "silent"), _heal_nats, NATS_SECONDS, unready=True
    ),
    "nats-forgotten": Fault(_forget_nats, _nothing),
    "clock-jump": Fault(
        _set_wrong_clock, lambda cluster, name: cluster.machines[name].set_clock(0), harmless=True
    ),
}
# These need a workload with a mirror, whose source goes on storing messages meanwhile.
MIRROR_FAULTS = {
    "cut-from-mirror": Fault(
        lambda cluster, name: cluster.network.cut(name, MIRROR),
        lambda cluster, name: cluster.network.heal(name, MIRROR),
        harmless=True,
    ),
    "mirror-forgotten": Fault(
        lambda cluster, name: cluster.network.forget(MIRROR, name), _nothing, harmless=True
    ),
}
# These need three NATS servers.
NATS_SERVER_FAULTS = {
    "nats-server-frozen": Fault(_at_its_nats(NatsCluster.freeze), _repair_nats, NATS_SECONDS),
    "nats-server-killed": Fault(_at_its_nats(NatsCluster.kill), _repair_nats, NATS_SECONDS),
    "nats-machine-dies": Fault(_at_its_nats(NatsCluster.kill_machine), _repair_nats, NATS_SECONDS),
    "power-loss-with-nats": Fault(_lose_power_with_nats, _restore_power_with_nats),
}
FAULTS = (
    PROCESS_FAULTS | FILE_FAULTS | DAMAGE_FAULTS | DISK_FAULTS | NETWORK_FAULTS | OTHER_FAULTS | MIRROR_FAULTS
) | NATS_SERVER_FAULTS


async def let_time_pass() -> None:
    """Wait for a time that is shorter or longer than each of the timeouts of a failover."""
    await trio.sleep(world.choices.choice((0.01, 0.3, 2, 5, 9)) * world.choices.uniform(0.7, 1.3))


async def end_with_late_network(fault: Fault, cluster: Cluster, name: str) -> None:
    """End a fault. If the server was down, it cannot reach the others at first, and has only its snapshot.

    That start may be killed, so that the next one must still know what the first one has found.
    """
    if cluster.is_alive(name):
        fault.end(cluster, name)
        return
    # Damage to both its identity and its metadata rightly keeps a server from starting.
    again = restart_supervised if fault is FAULTS["damaged-server-files"] else fault.end
    for start in (fault.end, again)[: world.choices.choice((1, 2))]:
        if cluster.is_alive(name):
            cluster.kill(name)
        start(cluster, name)
        cluster.network.cut(name, *cluster.others(name))
        await trio.sleep(world.choices.uniform(2, 6))
    cluster.network.heal(name, *cluster.others(name))
