"""The life cycle of the write-ahead log in a server, and the commands that read the files without it."""

import io
from contextlib import redirect_stderr, redirect_stdout

import pytest
import trio
from virtual_cluster.calls import all_messages, create, poll, send
from virtual_cluster.disk import LOGS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, log_of, start, stop, wait_log

from liftbridge.admin.recovery import planned_recovery
from liftbridge.cli.logs import log as log_command
from liftbridge.client.arrow.table import TableError
from liftbridge.log.write_ahead import IDLE_SECONDS
from liftbridge.tables.directory import DataDirectorySource

pytestmark = pytest.mark.quick

STREAMS = ("a", "b", "c")
ROUNDS = 4


def value(stream, number):
    return f"secret-{stream}-{number}".encode()


async def publish(rounds):
    """Publish to all streams at once, so that they share syncs."""
    for number in rounds:
        async with trio.open_nursery() as nursery:
            for stream in STREAMS:
                nursery.start_soon(send, "s1", value(stream, number), stream)


async def fill(cluster, settings=None, **fields):
    """Start a server with messages in its write-ahead log, and return the path of that."""
    await form_quiet(cluster, settings, size=1)
    for stream in STREAMS:
        await create("s1", stream, **fields)
    cluster.disks["s1"].slow_down(0.01, only=LOGS)
    await publish(range(ROUNDS))
    return cluster.directories["s1"] / "write-ahead"


async def check_messages(count=ROUNDS):
    for stream in STREAMS:
        found = await poll(lambda stream=stream: all_messages("s1", stream=stream))
        assert [each.value for each in found] == [value(stream, number) for number in range(count)]


def run_log(*arguments):
    options = log_command.parser().parse_args(list(map(str, arguments)))
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        return options.run(options), output.getvalue()


def lose_power(cluster):
    cluster.kill("s1", power_lost=True)
    return cluster.directories["s1"]


@scenario
async def test_acked_messages_survive_a_power_failure_and_a_clean_stop_leaves_no_file(cluster):
    path = await fill(cluster)
    segments = b"".join(each.read_bytes() for each in lose_power(cluster).rglob("*.log"))
    assert any(value(stream, ROUNDS - 1) not in segments for stream in STREAMS)
    await start(cluster, "s1")
    await check_messages()
    await publish(range(ROUNDS, 2 * ROUNDS))
    assert path.exists()
    await stop(cluster, "s1")
    assert not path.exists()
    lose_power(cluster)
    await start(cluster, "s1")
    await check_messages(2 * ROUNDS)
    assert "cannot be replayed" not in log_of("s1")


@scenario
async def test_commands_say_what_to_do_after_a_power_failure(cluster):
    await fill(cluster)
    directory = lose_power(cluster)
    advice = f"start the server, or run `liftbridge log repair {directory.absolute()}`"
    for action in ("verify", "dump"):
        status, output = run_log(action, directory)
        assert status == 2 and advice in output
    with pytest.raises(TableError, match="liftbridge log repair"):
        DataDirectorySource(directory, query=None)
    assert run_log("repair", directory)[0] == 0
    status, output = run_log("dump", directory)
    assert status == 0 and all(value(stream, ROUNDS - 1).decode() in output for stream in STREAMS)
    await start(cluster, "s1")
    await check_messages()


@pytest.mark.parametrize("is_lost", [False, True])
@scenario
async def test_recover_replays_the_file_or_lists_the_logs_as_incomplete(cluster, is_lost):
    path = await fill(cluster)
    directory = lose_power(cluster)
    if is_lost:
        path.unlink()
    with planned_recovery(directory, print) as recovery:
        kinds = [kind for kind, _ in recovery.losses.values()]
    assert kinds.count("incomplete") >= len(STREAMS) if is_lost else not kinds
    output = run_log("dump", directory)[1]
    assert ("because it is missing" if is_lost else value("c", ROUNDS - 1).decode()) in output


@scenario
async def test_missing_file_is_reported(cluster):
    path = await fill(cluster)
    directory = lose_power(cluster)
    path.unlink()
    for action, expected in (("verify", 1), ("dump", 2), ("repair", 1)):
        status, output = run_log(action, directory)
        assert status == expected and "because it is missing" in output and "--accept-loss" in output
    await start(cluster, "s1")
    await wait_log("s1", "cannot be replayed completely, because it is missing")
    readiness = cluster.readiness("s1")
    assert any("may lack their last acked messages" in problem for problem in readiness.problems)


@scenario
async def test_file_that_another_program_removes_is_created_again(cluster):
    path = await fill(cluster)
    path.unlink()
    await trio.sleep(1)
    await publish(range(ROUNDS, 2 * ROUNDS))
    assert path.exists()
    lose_power(cluster)
    await start(cluster, "s1")
    await check_messages(2 * ROUNDS)


@pytest.mark.parametrize("encrypted", [False, True])
@scenario
async def test_encrypted_streams_stay_encrypted(cluster, encrypted):
    path = await fill(cluster, {"streams.encryption": encrypted})
    assert (b"secret" in path.read_bytes()) != encrypted
    lose_power(cluster)
    await start(cluster, "s1")
    await check_messages()


@pytest.mark.parametrize("removal", ["erasure", "deletion"])
@scenario
async def test_removed_bytes_leave_the_file(cluster, removal):
    path = await fill(cluster)
    stream = next(each for each in STREAMS if value(each, ROUNDS - 1) in path.read_bytes())

    async def is_gone():
        files = [each for each in path.parent.rglob("*") if each.is_file()]
        return not any(value(stream, ROUNDS - 1) in each.read_bytes() for each in files)

    async with cluster.client() as client:
        if removal == "erasure":
            await client.cluster.delete_message(stream, ROUNDS - 1, partition=0)
        else:
            await client.delete_stream(stream)
    await poll(is_gone)


@scenario
async def test_replay_waits_for_a_failing_disk(cluster):
    path = await fill(cluster)
    lose_power(cluster)
    boot = (path.parent / "boot").read_bytes()
    cluster.disks["s1"].fail(only=LOGS)
    cluster.start("s1")
    await wait_log("s1", "It is kept")
    await trio.sleep(3)
    assert path.exists()
    assert (path.parent / "boot").read_bytes() == boot  # so that the next start knows of the power failure
    cluster.disks["s1"].repair()
    await check_messages()
    assert not path.exists()


@scenario
async def test_full_disk_does_not_block_the_replay(cluster):
    path = await fill(cluster)
    lose_power(cluster)
    cluster.disks["s1"].fill()
    await start(cluster, "s1")
    await check_messages()
    assert not path.exists()


@scenario
async def test_idle_server_syncs_its_segments(cluster):
    path = await fill(cluster)
    await trio.sleep(2 * IDLE_SECONDS + 5)
    assert not path.exists()
    assert run_log("verify", lose_power(cluster))[0] == 0
    await start(cluster, "s1")
    await check_messages()
