"""`interrupt_on_sigterm`: SIGTERM ends programs as Ctrl-C does, and their blocks clean up."""

import signal

import pytest
from forked_programs import program

ASYNCIO = "asyncio.run(main(asyncio.sleep))"
TRIO = "trio.run(main, trio.sleep)"
THREADLESS = """
try:
    print("ready", flush=True)
    time.sleep(600)
finally:
    print("cleaned up", flush=True)
"""
PROGRAM = """
import asyncio, signal, sys, time, trio
from liftbridge.util.termination import interrupt_on_sigterm

async def main(sleep):
    try:
        print("ready", flush=True)
        await sleep(600)
    finally:
        print("cleaned up", flush=True)

{before}
interrupt_on_sigterm()
try:
    {run}
except KeyboardInterrupt:
    print("interrupted", flush=True)
"""
IGNORING = "signal.signal(signal.SIGINT, signal.SIG_IGN)"  # as a shell script does for background commands


@pytest.mark.parametrize("before", ["", IGNORING], ids=["usual", "ignoring"])
@pytest.mark.parametrize("run", [ASYNCIO, TRIO, THREADLESS], ids=["asyncio", "trio", "synchronous"])
def test_sigterm_lets_blocks_clean_up(run, before):
    code = PROGRAM.format(run=run.strip().replace("\n", "\n    "), before=before)
    with program("-c", code) as running:
        assert running.stdout.readline() == "ready\n"
        if before:
            running.process.send_signal(signal.SIGINT)
        running.process.send_signal(signal.SIGTERM)
        running.process.send_signal(signal.SIGTERM)  # `timeout` sends it twice
        done = running.finish()
    assert (done.status, done.out) == (0, "cleaned up\ninterrupted\n")
