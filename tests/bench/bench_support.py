"""Runs `liftbridge-bench` and the programs in benchmarks/, and reads their output."""

import json
from pathlib import Path

from harness import Done, run_python
from ports import free_port
from servers import NO_FAILOVER

# The servers of a benchmark ignore the environment, so the setting has to be in their files.
# Another test could take a port that the system has chosen, so those of JetStream are reserved.
REPLICATE = f"""
import sys
from liftbridge.bench import jetstream_cluster, main, server

ports = [int(port) for port in sys.argv.pop(1).split()]
jetstream_cluster._free_ports = lambda count: ports[:count]
command = server.command
server.command = lambda directory, sync, joins, more: command(directory, sync, joins, {NO_FAILOVER})
sys.exit(main.main())
"""


def bench(*arguments: object, cwd: Path, status: int = 0) -> "tuple[str, str]":
    """Run the command, and return its standard output and standard error."""
    program = "-m", "liftbridge.bench.main"
    if arguments[0] == "replicate":
        program = "-c", REPLICATE, " ".join(str(free_port()) for _ in range(3))
    done = run_python(*program, *arguments, folder=cwd, seconds=100)
    assert done.status == status, done.err
    return done.out, done.err


def run_of(tmp_path, *arguments: object) -> "tuple[dict, dict]":
    """The only result of a run, and its figures."""
    out, err = bench(*arguments, "--repeat", 1, "--json", cwd=tmp_path)
    # Whether a run reaches its --rate depends on the machine.
    assert [line for line in err.splitlines() if "messages/s of --rate" not in line] == []
    (result,) = json.loads(out)["results"]
    (run,) = result["runs"]
    assert list(tmp_path.iterdir()) == []
    return result, run


def leaves(error: BaseException) -> "list[BaseException]":
    inner = getattr(error, "exceptions", None)
    return [error] if inner is None else [leaf for one in inner for leaf in leaves(one)]


BENCHMARKS = Path(__file__).parent.parent.parent / "benchmarks"


def script(name: str, *arguments: object, cwd: Path, seconds: float = 200) -> Done:
    return run_python(BENCHMARKS / name, *arguments, folder=cwd, seconds=seconds)


def rows(text: str) -> "list[list[str]]":
    """The cells of the first table, without its head."""
    lines = text.partition("| --- |")[2].partition("\n\n")[0].splitlines()[1:]
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in lines]
