"""The command `liftbridge-bench`.

Exit status: 0 on success, 1 if there is no result or messages were lost (the reason is on standard error), 2
if the command line is wrong.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from types import FrameType

import trio

from liftbridge.admin.errors import explain
from liftbridge.bench import (
    e2e,
    ingest,
    machine,
    mixed,
    output,
    publish,
    recover,
    replicate,
    report,
    running,
    sockets,
    subscribe,
)
from liftbridge.bench.errors import BenchError
from liftbridge.util.exception_groups import leaves

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup

STOPPED = "stopped"


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(
        prog="liftbridge-bench",
        description="Benchmark a Liftbridge server. By default, a temporary server is started for the run.",
        allow_abbrev=False,
    )
    commands = top.add_subparsers(dest="command", required=True)
    for name, module, text in (
        ("publish", publish, "messages with acks, synchronous or pipelined, over NATS or gRPC"),
        ("ingest", ingest, "plain messages into one partition"),
        ("subscribe", subscribe, "replay or tailing of a stream by clients that count the messages"),
        ("e2e", e2e, "latency from publish to delivery, at a rate"),
        ("mixed", mixed, "publishers and subscribers at once"),
        ("replicate", replicate, "messages acked by three replicas, compared with one replica"),
        ("recover", recover, "restart time of a server that was killed"),
    ):
        command = commands.add_parser(
            name,
            help=text,
            description=module.__doc__,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )
        module.add_arguments(command)
        command.set_defaults(workload=module.run)
    return top


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; returns the exit status."""
    options = parser().parse_args(arguments)
    stop = _StopSignals()
    # Describe the machine before the benchmark runs, so that the load average shows only other programs.
    described = machine.describe()
    try:
        output.check(options)
        running.check(options)
        sockets.allow_many()  # there may be thousands of subscribers
        results = trio.run(stop.run, partial(options.workload, options))
        output.write(options, described, results)
    except (Exception, BaseExceptionGroup, KeyboardInterrupt) as error:
        reason, status = _explain(error)
        if reason is None:
            raise
        print(f"liftbridge-bench: {reason}", file=sys.stderr)
        return status
    return _verdict(results)


class _StopSignals:
    """Turns SIGTERM and Ctrl-C into a cancellation, so that streams, servers and files are cleaned up.

    A signal may come twice: `timeout` of coreutils sends it to the process and to its group. The second one
    is ignored, because it would kill this process while it cleans up. Each step of that has a timeout.
    """

    def __init__(self) -> None:
        self._asked = False
        self._cancel: Callable[[], None] = lambda: None
        signal.signal(signal.SIGTERM, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        signal.signal(number, signal.SIG_IGN)
        self._asked = True
        self._cancel()

    async def run(
        self, work: Callable[[], Awaitable[list[report.WorkloadResult]]]
    ) -> list[report.WorkloadResult]:
        """Run `work`. Raises KeyboardInterrupt if the signal arrives before it finishes."""
        results: list[report.WorkloadResult] = []
        token = trio.lowlevel.current_trio_token()
        interrupt = signal.getsignal(signal.SIGINT)
        if interrupt != signal.SIG_IGN:
            signal.signal(signal.SIGINT, self._on_signal)
        try:
            with trio.CancelScope() as scope:
                self._cancel = lambda: token.run_sync_soon(scope.cancel)
                if not self._asked:
                    results = await work()
        finally:
            self._cancel = lambda: None
            signal.signal(signal.SIGINT, interrupt)
        if self._asked:
            raise KeyboardInterrupt
        return results


def _verdict(results: Sequence[report.WorkloadResult]) -> int:
    # Only messages lost by the first target fail the command. Losses of a compared system are just reported.
    ours = [
        result for result in results if result.settings.get("target") == results[0].settings.get("target")
    ]
    lost = sum(run.get("lost") or 0 for result in ours for run in result.runs)
    if lost:
        print(f"liftbridge-bench: {lost:,.0f} messages were lost", file=sys.stderr)
    return 1 if lost else 0


def _explain(error: BaseException) -> tuple[str | None, int]:
    """Return the message and exit status for an expected exception; None for a defect of this program."""
    # Prefer a BenchError, such as the exit of the server, because it explains why the calls failed.
    reasons = [_reason(each) for each in sorted(leaves(error), key=lambda e: not isinstance(e, BenchError))]
    if (STOPPED, 130) in reasons:
        return STOPPED, 130
    return next((each for each in reasons if each[0] is not None), reasons[0])


def _reason(error: BaseException) -> tuple[str | None, int]:
    if isinstance(error, KeyboardInterrupt):
        return STOPPED, 130
    if isinstance(error, BenchError):
        return str(error), 1
    if explained := explain(error):
        return explained[1], 1
    if isinstance(error, trio.TooSlowError):
        return "the server does not answer", 1
    if isinstance(error, OSError):
        return str(error), 1
    return None, 1


if __name__ == "__main__":
    sys.exit(main())
