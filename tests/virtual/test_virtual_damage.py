"""Damages the files of servers, and checks that every acked message that any disk still has is served.

`make search KIND=damage` runs every combination of three choices. A case is written
FILE,DAMAGE,ROLE,STATE,OTHERS,ACTIVITY,PAST. The seed chooses the victim, the bytes that are damaged,
whether the last messages were acked just before a kill, and whether the victim's next start is interrupted.

In the cases with a departure, an operator then takes the intact replicas away. They are written
FILE,DAMAGE,ROLE,STATE,OTHERS,ACTIVITY,PAST,CHANGE.

The cases of the write-ahead log are written DAMAGE,ROLE,CRASH,OTHERS,PAST.

The cases that harm two or all servers are written HARMED,FILE,DAMAGE,ROLE,CRASH,LATE,PAST. All servers go
down together, and any one of them may return late. The seed may choose other damage for the further servers.
"""

import itertools

import pytest
import trio
from virtual_cluster.calls import poll, rpc
from virtual_cluster.covering import covering_array
from virtual_cluster.damage import DAMAGES, FILES, WRITE_AHEAD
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
HARMED = {"two": 2, "all": 3}  # two are the victim and the third server
_SEVERAL_ROLES = ("leader", "follower", "last-in-sync")
_LATE = ("nobody", "victim", "partner", "third")
# Without their metadata or identities, two servers of three cannot start; `liftbridge recover` is for that.
SEVERAL_FILES = tuple(each for each in FILES if each not in ("metadata", "server-files"))
SEVERAL_DIMENSIONS = (
    tuple(HARMED),
    SEVERAL_FILES,
    DAMAGES,
    _SEVERAL_ROLES,
    ("stopped", "killed", "power-lost"),
    _LATE,
    PASTS,
)
SEVERAL_WRITE_AHEAD_DIMENSIONS = (
    tuple(HARMED),
    (WRITE_AHEAD,),
    DAMAGES,
    _SEVERAL_ROLES,
    ("power-lost", "torn"),
    _LATE,
    PASTS,
)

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
KNOWN_SEVERAL_LOSSES = (("two,write-ahead,deleted,leader,power-lost,partner,plain", 1),)


def cases(seed, dimensions=DIMENSIONS):
    return [",".join(row) for row in covering_array(dimensions, seed)]


def test_cases_cover_every_combination_of_three():
    rows = [case.split(",") for case in cases(1)]
    assert len(rows) < 450
    for columns in itertools.combinations(range(len(DIMENSIONS)), 3):
        covered = {tuple(row[column] for column in columns) for row in rows}
        assert covered == set(itertools.product(*(DIMENSIONS[column] for column in columns)))


def may_be_overlooked(file, damage, crash):
    """Whether damage can remove the last messages before a crash, and leave no sign of that."""
    if file == WRITE_AHEAD:
        return damage == "older"
    # After a power failure, a damaged last batch looks like an unfinished write.
    return not damage.startswith("flip") or crash in ("power-lost", "torn")


async def take_down(cluster, names, how):
    if how == "killed":
        cluster.kill(*names)
        return
    for name in names:
        cluster.stop(name)
    for name in names:
        await wait_exit(cluster, name)


@pytest.mark.sample(
    "middle-segment,flip-middle,leader,running,on-time,active,compaction",
    "indexes,deleted,last-in-sync,stopped,late,paused,retention",
    "directory,older,follower,stopped,late,active,purge",
)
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
    setup.damage(victim, file, damage)
    checks = DamageChecks(
        setup,
        killed_at=world.now() if state == "killed" else None,
        manifest_damaged=file == "segment-and-manifest",
        outvoted=[setup.partner] if is_late and may_be_overlooked(file, damage, state) else [],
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
    setup.damage(victim, file, damage)
    checks = DamageChecks(setup, killed_at=None, manifest_damaged=False)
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
        setup.damage(victim, WRITE_AHEAD, damage)
    checks = DamageChecks(
        setup,
        killed_at=None if damage == "intact" else world.now(),
        manifest_damaged=False,
        outvoted=[setup.partner] if is_late and may_be_overlooked(WRITE_AHEAD, damage, crash) else [],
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


@pytest.mark.parametrize(
    "case",
    [
        "two,write-ahead,deleted,leader,power-lost,partner,plain",
        "all,write-ahead,cut,follower,torn,victim,truncation",
        "two,last-segment,flip-end,follower,killed,partner,plain",
        "all,directory,cut,last-in-sync,stopped,third,retention",
    ],
)
@scenario
async def test_several_servers(cluster, case):
    harmed, file, damage, role, crash, late, past = values = case.split(",")
    dimensions = SEVERAL_WRITE_AHEAD_DIMENSIONS if file == WRITE_AHEAD else SEVERAL_DIMENSIONS
    assert all(value in known for value, known in zip(values, dimensions, strict=True)), dimensions
    setup = DamageSetup(cluster, role, past, HARMED[harmed])
    is_keyed = file == "derived" or world.choices.random() < 0.25
    min_isr = world.choices.choice((1, 2, 2))
    await setup.create(keyed=is_keyed, needs_middle_segment=file == "middle-segment", min_isr=min_isr)
    if file == WRITE_AHEAD:
        await setup.add_companion()
    await setup.assign_role(paused=False, outdated_third=False)
    if world.choices.random() < 0.3:
        await trio.sleep(RECORDED_SECONDS)

    if crash == "stopped":
        await take_down(cluster, running(cluster), crash)
    else:
        cluster.kill(*cluster.names, power_lost=crash != "killed", torn=crash == "torn")
    harms = dict.fromkeys(setup.harmed, (file, damage))
    for name in setup.harmed[1:]:
        if world.choices.random() < 0.3:
            harms[name] = world.choices.choice(dimensions[1]), world.choices.choice(DAMAGES)
    for name, harm in harms.items():
        setup.damage(name, *harm)
    absent = [] if late == "nobody" else [getattr(setup, late)]
    overlooking = [
        name for name, harm in harms.items() if name not in absent and may_be_overlooked(*harm, crash)
    ]
    # Two servers that are sure of their logs are a majority, which does not wait for the third at all.
    outvoted = cluster.names if len(overlooking) > 1 and not absent else absent if overlooking else []
    checks = DamageChecks(
        setup,
        killed_at=None if crash == "stopped" else world.now(),
        manifest_damaged=any(each == "segment-and-manifest" for each, _ in harms.values()),
        outvoted=outvoted,
    )

    prompt = cluster.others(*absent)
    for name in prompt:
        setup.bring_back(name)
    if world.choices.random() < 0.25:  # the next start must still know what this one has found
        await trio.sleep(world.choices.uniform(0.1, 3))
        restart_supervised(cluster, world.choices.choice(prompt))
    if absent:
        await trio.sleep(LATE_SECONDS + world.choices.uniform(0, 8))
        await setup.ledger.try_publish(prompt[0])
        setup.bring_back(*absent)
    if file == WRITE_AHEAD:
        await poll(lambda: rpc(prompt[0], "DeleteStream", name=COMPANION))
    await checks.finish(paused=False, detectable=True)
