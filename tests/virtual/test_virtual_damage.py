"""Damages the files of one server, and checks that every acked message that any disk still has is served.

`make virtual-damage` runs every combination of three choices. A case is written
FILE,DAMAGE,ROLE,STATE,OTHERS,ACTIVITY,PAST. The seed chooses the victim, the bytes that are damaged,
whether the last messages were acked just before a kill, and whether the victim's next start is interrupted.

In the cases with a departure, an operator then takes the intact replicas away. They are written
FILE,DAMAGE,ROLE,STATE,OTHERS,ACTIVITY,PAST,CHANGE.

The cases of the write-ahead log are written DAMAGE,ROLE,CRASH,OTHERS,PAST.
"""

import itertools

import pytest
import trio
from virtual_cluster.calls import poll, rpc
from virtual_cluster.covering import covering_array
from virtual_cluster.damage import DAMAGES, FILES, WRITE_AHEAD, damage_files
from virtual_cluster.damage_checks import DamageChecks
from virtual_cluster.damage_setup import COMPANION, PASTS, RECORDED_SECONDS, ROLES, DamageSetup
from virtual_cluster.faults import restart_supervised
from virtual_cluster.ledger import intact_messages
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import running, start, stop, wait_exit
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world

STATES = ("running", "stopped", "killed")  # of the victim, during the damage
# "late": all servers go down, and the only other replica with all messages starts long after the rest.
# "on-time": the others keep running, or start together with the victim.
OTHERS = ("on-time", "late")
ACTIVITIES = ("active", "paused")
DIMENSIONS = (FILES, DAMAGES, ROLES, STATES, OTHERS, ACTIVITIES, PASTS)
LATE_SECONDS = 8  # longer than an election waits for an absent replica
# The replicas before and after, as initials of the victim, its partner and the third server.
CHANGES = {
    "three-to-one": ("vpt", "v"),
    "two-to-one": ("vp", "v"),
    "move-partner": ("vp", "vt"),
    "move-both": ("vp", "t"),
}
# Here "late" means that the partner is down during the change.
DEPARTURE_DIMENSIONS = (
    ("first-segment", "middle-segment", "last-segment", "directory"),
    DAMAGES,
    ("leader", "follower"),
    STATES,
    OTHERS,
    ACTIVITIES,
    PASTS,
    tuple(CHANGES),
)
WRITE_AHEAD_DIMENSIONS = (("intact", *DAMAGES), ROLES, ("killed", "power-lost", "torn"), OTHERS, PASTS)

# These cases need more than three choices to go wrong, and have failed with these seeds.
KNOWN_LOSSES = (
    ("first-segment,deleted,leader,stopped,on-time,active,truncation", 1),
    ("segment-and-index,deleted,last-in-sync,stopped,late,active,plain", 1),
    ("last-segment,cut,only-copy,stopped,on-time,active,truncation", 1),
    ("directory,older,only-copy,stopped,late,active,plain", 5),
    ("metadata,cut,last-in-sync,running,on-time,paused,plain", 75840),
    ("server-files,flip-middle,follower,stopped,on-time,active,truncation", 691763),
    ("segment-and-manifest,older,last-in-sync,stopped,late,active,truncation", 460086),
)
KNOWN_DEPARTURE_LOSSES = (
    ("directory,cut,follower,killed,on-time,paused,compaction,three-to-one", 666234),
    ("middle-segment,older,leader,stopped,on-time,active,truncation,two-to-one", 552998),
)


def cases(seed, dimensions=DIMENSIONS):
    return [",".join(row) for row in covering_array(dimensions, seed)]


def test_cases_cover_every_combination_of_three():
    rows = [case.split(",") for case in cases(1)]
    assert len(rows) < 450
    for columns in itertools.combinations(range(len(DIMENSIONS)), 3):
        covered = {tuple(row[column] for column in columns) for row in rows}
        assert covered == set(itertools.product(*(DIMENSIONS[column] for column in columns)))


async def take_down(cluster, names, how):
    if how == "killed":
        cluster.kill(*names)
        return
    for name in names:
        cluster.stop(name)
    for name in names:
        await wait_exit(cluster, name)


@pytest.mark.parametrize(
    "case",
    [
        "middle-segment,flip-middle,leader,running,on-time,active,compaction",
        "last-segment,cut,follower,killed,on-time,active,truncation",
        "indexes,deleted,last-in-sync,stopped,late,paused,retention",
        "directory,older,follower,stopped,late,active,purge",
        "derived,flip-end,only-copy,killed,late,active,plain",
    ],
)
@scenario
async def test_damage(cluster, case):
    file, damage, role, state, others, activity, past = values = case.split(",")
    assert all(value in known for value, known in zip(values, DIMENSIONS, strict=True)), DIMENSIONS
    is_late, is_paused = others == "late", activity == "paused"
    setup = DamageSetup(cluster, role, past)
    victim = setup.victim
    is_keyed = file == "derived" or world.choices.random() < 0.25
    await setup.create(keyed=is_keyed, needs_middle_segment=file == "middle-segment")
    await setup.assign_role(paused=is_paused, outdated_third=is_late)
    if state == "killed" and world.choices.random() < 0.5:
        await trio.sleep(RECORDED_SECONDS)

    going_down = [victim]
    if is_late or world.choices.random() < 0.3:
        going_down = [name for name in running(cluster) if name not in setup.cut_off]
    if state != "running":
        await take_down(cluster, going_down, state)
    damage_files(cluster.directories[victim], [setup.log_of(victim)], file, damage, setup.backups)
    checks = DamageChecks(
        setup,
        killed_at=world.now() if state == "killed" else None,
        manifest_damaged=file == "segment-and-manifest",
        partner_is_late=is_late,
    )
    if state == "running":
        if not is_paused:
            await checks.read_through_damage()
            if role in ("leader", "follower"):  # another replica has this message too
                await setup.ledger.try_publish(victim)
        await trio.sleep(RECORDED_SECONDS)
        await take_down(cluster, going_down, world.choices.choice(STATES[1:]))

    for name in cluster.others(setup.partner) if is_late else cluster.names:
        setup.bring_back(name)
    if world.choices.random() < 0.25:  # the next start must still know what this one has found
        await trio.sleep(world.choices.uniform(0.1, 3))
        restart_supervised(cluster, victim)
    if is_late:
        await trio.sleep(LATE_SECONDS)
        if not is_paused:
            await setup.ledger.try_publish(setup.third)
        setup.bring_back(setup.partner)
    await checks.finish(paused=is_paused, detectable=not damage.startswith("flip"))


@pytest.mark.parametrize(
    "case",
    [
        "middle-segment,flip-middle,leader,running,on-time,paused,compaction,three-to-one",
        "first-segment,deleted,follower,stopped,late,active,purge,two-to-one",
    ],
)
@scenario
async def test_departure(cluster, case):
    file, damage, role, state, others, activity, past, change = values = case.split(",")
    assert all(value in known for value, known in zip(values, DEPARTURE_DIMENSIONS, strict=True))
    setup = DamageSetup(cluster, role, past)
    victim = setup.victim
    names = {"v": victim, "p": setup.partner, "t": setup.third}
    before, after = ([names[initial] for initial in each] for each in CHANGES[change])
    setup.replicas = before
    is_keyed = world.choices.random() < 0.25
    await setup.create(keyed=is_keyed, needs_middle_segment=file == "middle-segment", min_isr=1)
    await setup.assign_role(paused=activity == "paused", outdated_third=False)
    if others == "late":
        await stop(cluster, setup.partner)
    await trio.sleep(RECORDED_SECONDS)

    if state != "running":
        await take_down(cluster, [victim], state)
    damage_files(cluster.directories[victim], [setup.log_of(victim)], file, damage, setup.backups)
    checks = DamageChecks(setup, killed_at=None, manifest_damaged=False, partner_is_late=False)
    if state != "running":
        await start(cluster, victim)
    await rpc(victim, "ReassignPartitions", moves=[{"stream": STREAM, "replicas": after}])
    setup.replicas = after
    await trio.sleep(2)
    setup.bring_back(setup.partner)
    if world.choices.random() < 0.25:
        await trio.sleep(world.choices.uniform(0.1, 1))
        restart_supervised(cluster, setup.partner)
    if state == "running":  # its open files may hide the damage
        await trio.sleep(3)
        await stop(cluster, victim)
        setup.bring_back(victim)
    await checks.wait_departed()
    await checks.finish(paused=activity == "paused", detectable=True)


@pytest.mark.parametrize(
    "case",
    [
        "intact,only-copy,power-lost,late,plain",
        "intact,last-in-sync,torn,late,purge",
        "deleted,last-in-sync,power-lost,late,plain",
        "cut,leader,power-lost,late,truncation",
        "flip-middle,follower,torn,on-time,compaction",
        "flip-end,last-in-sync,power-lost,late,compaction",
        "older,only-copy,killed,on-time,retention",
    ],
)
@scenario
async def test_write_ahead(cluster, case):
    damage, role, crash, others, past = values = case.split(",")
    assert all(value in known for value, known in zip(values, WRITE_AHEAD_DIMENSIONS, strict=True))
    is_late = others == "late"
    setup = DamageSetup(cluster, role, past)
    victim, directory = setup.victim, cluster.directories
    await setup.create(keyed=world.choices.random() < 0.25, needs_middle_segment=False)
    await setup.add_companion()
    await setup.assign_role(paused=False, outdated_third=is_late)
    if world.choices.random() < 0.5:
        await trio.sleep(RECORDED_SECONDS)
    written = intact_messages(setup.log_of(victim))
    assert (directory[victim] / WRITE_AHEAD).exists()

    if is_late or world.choices.random() < 0.3:
        cluster.kill(*(name for name in running(cluster) if name not in setup.cut_off))
    cluster.kill(victim, power_lost=crash != "killed", torn=crash == "torn")
    if damage != "intact":
        damage_files(directory[victim], [], WRITE_AHEAD, damage, setup.backups)
    checks = DamageChecks(
        setup,
        killed_at=None if damage == "intact" else world.now(),
        manifest_damaged=False,
        partner_is_late=is_late and damage == "older",  # only then can the victim overlook its loss
        written_ahead=written if damage == "intact" else (),
    )

    for name in cluster.others(setup.partner) if is_late else cluster.names:
        setup.bring_back(name)
    if world.choices.random() < 0.25:  # this may interrupt the replay
        await trio.sleep(world.choices.uniform(0, 1))
        cluster.kill(victim, power_lost=True, torn=True)
        restart_supervised(cluster, victim)
    if is_late:
        await trio.sleep(LATE_SECONDS)
        await setup.ledger.try_publish(setup.third)
        setup.bring_back(setup.partner)
    await poll(lambda: rpc(setup.third, "DeleteStream", name=COMPANION))
    await checks.finish(paused=False, detectable=True)
