"""No command takes a round trip for each partition. A new command must join a script, or `VISITS_NONE`."""

from pathlib import Path

import pytest
import trio
from virtual_cluster.commands import command_names, run_command
from virtual_cluster.round_trips import MANY, ROUND_TRIP, Script, compare
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, wait_healthy, within

OFFLINE = "It works on local files, without a server."
ONE_PARTITION = "It names one partition, or one key of a keyed stream."
SERVERS_ONLY = "It concerns servers, and no partition."
VISITS_NONE = {
    **dict.fromkeys(
        ("context save", "context list", "context show", "context use", "context delete"), OFFLINE
    ),
    **dict.fromkeys(("token create", "token list", "token rotate", "token revoke"), SERVERS_ONLY),
    **dict.fromkeys(("grant", "grants", "may"), SERVERS_ONLY),
    **dict.fromkeys(("cluster init", "cluster add-host", "cluster renew"), OFFLINE),
    **dict.fromkeys(("import", "recover", "log dump", "log repair", "cheat", "completion"), OFFLINE),
    **dict.fromkeys(("append", "history", "explain", "stream publish-again", "queue drop"), ONE_PARTITION),
    **dict.fromkeys(("cluster upgrade finish", "cluster upgrade hold"), SERVERS_ONLY),
    "dev": "It starts servers on this machine.",
    "events": "It reads the activity stream, which has one partition.",
    "nats-permissions": "It makes one request for the metadata.",
    "policy-rules": "It makes one request for each stream that a group reads.",
}
MEASURED_ELSEWHERE = {
    "console": "test_virtual_console_round_trips.py",
    "table": "test_virtual_client_round_trips.py, because its scans need an event loop in a real thread",
}


async def create(script):
    async with script.client() as client:
        await script.create(client)
        await script.fill(client)


async def place(script):
    async with script.client() as client:
        await script.place(client)


async def fill(script):
    async with script.client() as client:
        await script.fill(client)


async def reject_all_jobs(script):
    async with script.client() as client, client.queue(STREAM, group="q") as jobs:
        for _ in range(script.partitions):
            await (await anext(jobs)).reject()


async def settle(script):
    await trio.sleep(3)
    await wait_healthy(script.cluster)


async def write_files(script):
    Path("lines").write_text("x\n" * script.partitions)
    stream = f"{{partitions: {script.partitions}, retention-max-age: 2h, queues: {{q: {{max-deliver: 3}}}}}}"
    Path("cluster.yaml").write_text(f"streams: {{t: {stream}}}")
    Path("backup").unlink(missing_ok=True)


# A text is a command line, in which `{n}` is the number of partitions. A function prepares the next ones.
SCRIPTS = {
    "streams": [
        "stream create t --partitions {n} --replication-factor 2",
        place,
        write_files,
        "publish t --stream --file lines --partitioner round-robin --ack all",
        "stream edit t --retention-max-age 1h",
        "apply -f cluster.yaml",
        "export",
        "stream list",
        "stream info t",
        "stream readers t --publishers",
        "top --count 1",
        fill,
        "subscribe t -a --until-end",
        "subscribe t -a --until-end --from '1h ago'",
        "subscribe t -a --until-end --last 5",
        "subscribe t -a --reverse",
        "get t k",
        "cursor set c t 0",
        "cursor get c t",
        "log verify {directory}",
        "stream delete-message t 0 -p 0",
        "stream erase-key t k",
        "stream readonly t",
        "stream readonly t --off",
        "stream pause t",
        "stream resume t",
        "stream pause t --resume-all",
        "subscribe t -a --until-end --resume",
        "stream pause t --json",
        "stream purge t --all",
        "stream edit t --keyed",
        "stream delete t",
    ],
    "consumers": [
        create,
        "subscribe t --group g --from earliest --until-end",
        "subscribe t --group timed --from '1h ago' --until-end",
        "group list",
        "group describe g",
        "group reset g --to '1h ago'",
        "group reset g --to earliest",
        "group skip g --partition 0 --offset 0",
        "group delete g",
        reject_all_jobs,
        "queue list",
        "queue describe t --group q",
        "queue edit t --group q --max-deliver 3",
        "queue dead t --group q",
        "queue pause t --group q",
        "queue resume t --group q",
        "queue retry t --group q",
        "queue seek t --group q --to '1h ago'",
        "queue purge t --group q",
        "queue purge t --group q --delete",
    ],
    "cluster": [
        create,
        "cluster status",
        "cluster brokers",
        "cluster replicas t 3",
        settle,
        "cluster elect t --leader {s3}",
        settle,
        "cluster elect t --leader {s1}",
        settle,
        "cluster drain {s1} --wait",
        "cluster drain {s1} --end",
        settle,
        "cluster reassign t --to {s2},{s3}",
        settle,
        "cluster rebalance --dry-run",
        "cluster remove {s1}",
        "cluster partitions t {twice}",
    ],
    "transfer": [
        create,
        write_files,
        "group reset g --stream t --to latest",
        reject_all_jobs,
        "backup t --output backup",
        "restore backup --stream t --as restored --subject restored",
        "stream copy t copied --subject copied",
        "log restore {directory} rebuilt --subject rebuilt",
        "log restore {directory} copied",
        "stream copy t merged --subject merged --partitions 2 --without-positions",
    ],
    "mirrors": [
        create,
        "group reset g --stream t --to latest",
        "mirror create m --from self --stream t --subject m",
        "mirror list",
        settle,
        "mirror promote m --catch-up 30s",
    ],
}


def test_every_command_is_measured_or_visits_no_partitions():
    lines = [f"{line} " for script in SCRIPTS.values() for line in script if isinstance(line, str)]
    names = set(command_names())
    measured = {name for name in names if any(line.startswith(f"{name} ") for line in lines)}
    assert names - measured == VISITS_NONE.keys() | MEASURED_ELSEWHERE.keys()


@pytest.mark.sample
@pytest.mark.parametrize("layout", ["one-address", "far-servers"])
@pytest.mark.parametrize("commands", SCRIPTS)
@scenario
async def test_a_hundred_partitions_take_few_more_round_trips_than_one(cluster, commands, layout):
    async def run(script):
        for line in SCRIPTS[commands]:
            if not isinstance(line, str):
                await line(script)
                continue
            values = {"n": script.partitions, "twice": 2 * script.partitions}
            values |= dict(zip(("s1", "s2", "s3"), script.cluster.names, strict=True))
            if "directory}" in line:
                async with script.client() as client:
                    first = (await client.cluster.contents([STREAM]))[STREAM, 0]
                    leader = (await client.stream(STREAM)).partitions[0].leader
                values["directory"] = script.cluster.directories[leader] / "streams" / first.stream_id
            with script.step(line):
                await run_command(line.format(**values), *script.addresses)

    await compare(cluster, layout, run)


@scenario
async def test_small_replicas_of_a_removed_server_move_together(cluster):
    """Leaders change and the command polls meanwhile, so the time varies too much for a comparison."""
    await form_quiet(cluster)
    script = Script(cluster, ("s3",), MANY)
    await create(script)
    await run_command("cluster reassign t --to s1,s2", *script.addresses)
    await settle(script)
    for name in cluster.names:
        cluster.network.delay(name, cluster.others(name), ROUND_TRIP / 2)
    with within(MANY * ROUND_TRIP, "the removal"):
        await run_command("cluster remove s1 --wait", *script.addresses)
