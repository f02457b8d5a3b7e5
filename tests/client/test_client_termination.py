"""`interrupt_on_sigterm`: SIGTERM ends programs as Ctrl-C does, and their blocks clean up."""

import signal
import subprocess
import sys

import pytest
from calls import TIMEOUT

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
    program = PROGRAM.format(run=run.strip().replace("\n", "\n    "), before=before)
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            if before:
                process.send_signal(signal.SIGINT)
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGTERM)  # `timeout` sends it twice
            assert process.stdout.read() == "cleaned up\ninterrupted\n"
            assert process.wait(TIMEOUT) == 0
        finally:
            process.kill()
