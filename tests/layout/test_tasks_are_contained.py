"""No task of the server bypasses `util/containment.py` without a stated reason.

A task in a nursery that its own function has opened fails together with that function, whose start is checked
in turn. That does not hold for functions with a `task_status`, which start unguarded so that their errors can
abort the startup.
"""

import ast
from functools import cache
from pathlib import Path

import liftbridge

SOURCE = Path(liftbridge.__file__).parent
GUARDS = ("retrying", "run_contained")
# A server must not continue with doubtful metadata, sessions or leases.
FATAL_PACKAGES = ("broker/cluster/", "broker/metadata/")
# The other unguarded tasks, by the reason.
UNGUARDED = {
    "contains its own work, or the tasks and callbacks that it runs": {
        "broker/api/service.py": ["self._groups.run"],
        "broker/connections/service.py": ["self.rpc.serve", "connection.run"],
        "broker/obs/endpoint.py": ["trio.serve_listeners"],
        "broker/partitions/maintenance/cleaner.py": ["self._attempt"],
        "broker/partitions/maintenance/service.py": ["self.cleaner.run"],
        "broker/partitions/service.py": ["self.replicas.run"],
        "broker/partitions/runner.py": ["self._run_replica"],
        "broker/peers/control.py": ["self._answer_one"],
        "broker/replication/service.py": ["self.repairer.run", "self.replicator.run"],
        "net/nats/link.py": ["link.run"],
        "net/poller.py": ["poller.serve"],
        "net/rpc/connection.py": ["self._run_call"],
        "net/rpc/server.py": ["partial(accept, handler_nursery=connections)"],
        "net/sockets.py": ["_run_read_cycle"],
    },
    "passes its exception to a replica or a call": {
        "broker/partitions/replica/role.py": ["task"],
        "broker/partitions/lifecycle.py": ["takeover.run"],
        "broker/partitions/intake/takeover.py": ["wait_patiently"],
        "broker/queues/loading.py": ["self._run"],
    },
    "reads no messages, and the server is unsafe or useless without it": {
        "broker/api/service.py": ["self._services[AccessControlService].run"],
        "broker/app.py": ["self._end_when_removed"],
        "broker/connections/service.py": ["self._server.run"],
        "broker/datadir/service.py": ["self.clock.run", "role.run"],
        "broker/failover/service.py": ["self._run", "self._yield_to_better_linked"],
        "broker/partitions/replicas.py": ["self._create_in_slices"],
        "broker/peers/peers.py": ["self._reach.run", "self._keep"],
        "net/nats/embedded.py": ["self._forward_log"],
    },
}


@cache
def modules():
    paths = [path for package in ("broker", "log", "net") for path in (SOURCE / package).rglob("*.py")]
    return {path.relative_to(SOURCE).as_posix(): ast.parse(path.read_text()) for path in paths}


def starts_task(call):
    name = getattr(call.func, "attr", "")
    if name == "start":
        return ast.unparse(call.func.value).endswith(("tasks", "nursery", "acceptors"))
    return name in ("start_soon", "spawn_system_task")


def unguarded_tasks(node, own_nurseries=(), *, is_startup=False):
    if isinstance(node, ast.AsyncFunctionDef):
        is_startup = any(each.arg == "task_status" for each in node.args.args + node.args.kwonlyargs)
    elif isinstance(node, ast.AsyncWith) and not is_startup:
        own_nurseries += tuple(ast.unparse(each.optional_vars) for each in node.items if each.optional_vars)
    elif isinstance(node, ast.Call) and starts_task(node):
        task = ast.unparse(node.args[0])
        if task not in GUARDS and ast.unparse(node.func.value) not in own_nurseries:
            yield task
    for child in ast.iter_child_nodes(node):
        yield from unguarded_tasks(child, own_nurseries, is_startup=is_startup)


def test_each_task_is_guarded_or_listed_with_a_reason():
    found = {
        (path, task)
        for path, module in modules().items()
        if not path.startswith(FATAL_PACKAGES)
        for task in unguarded_tasks(module)
    }
    listed = {(path, task) for files in UNGUARDED.values() for path in files for task in files[path]}
    assert not found - listed, f"start these through `retrying` or `run_contained`: {found - listed}"
    assert not listed - found, f"remove these from UNGUARDED: {listed - found}"


def test_only_containment_logs_tracebacks():
    found = [
        f"{path}:{node.lineno}"
        for path, module in modules().items()
        for node in ast.walk(module)
        if isinstance(node, ast.Call)
        and (getattr(node.func, "attr", "") == "exception" or "exc_info" in [k.arg for k in node.keywords])
    ]
    assert not found, f"use `contained` or `report_failure`, so that the status and the tests see it: {found}"
