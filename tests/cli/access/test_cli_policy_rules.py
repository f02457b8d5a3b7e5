"""`liftbridge policy-rules` completes a policy that was written while subjects and groups were unchecked."""

import pytest
import released
from harness import Server, run_command
from secured import MODEL, Files, all_rules

from liftbridge.broker.authz import load_policy
from liftbridge.broker.offline.policy_rules import MissingRules
from liftbridge.client import PermissionDeniedError, sync

READING = ("Subscribe", "FetchPartitionMetadata", "FetchCursor", "SetCursor")
OLD_POLICY = [
    *(f"p, {name}, *, FetchMetadata" for name in ("admin", "shop", "billing", "intern", "worker")),
    *(f"p, admin, *, {action}" for action in ("DescribeGroups", "DescribeQueues")),
    "p, admin, orders, DescribeReaders",
    *(f"p, shop, {name}, {action}" for name in ("orders", "jobs") for action in ("CreateStream", "Publish")),
    *(f"p, {name}, orders, {action}" for name in ("billing", "intern") for action in READING),
    *(f"p, worker, jobs, {action}" for action in READING),
]


def run_programs(server, files, meanwhile):
    """Start the programs of the policy, and return the result of a call that is made while they run."""

    def connect(name):
        return sync.connect(server.address, tls=files.context(name))

    with connect("shop") as shop, connect("billing") as billing, connect("worker") as worker:
        for name in ("orders", "jobs"):
            shop.create_stream(name, f"shop.{name}", partitions=2 if name == "orders" else 1, exist_ok=True)
            shop.publish(name, b"x")
        with worker.queue("jobs", group="printers") as jobs:
            next(jobs).done()
        with billing.consumer("invoices", streams=["orders"], start="earliest") as orders:
            assert next(orders).value == b"x"
            return meanwhile()


def printed_rules(server, files, policy):
    files.put("old.csv", "".join(f"{rule}\n" for rule in policy))
    pair = files.ca.issue_cert("admin@example.org", common_name="admin")
    files.put("admin.pem", pair.private_key_and_cert_chain_pem.bytes())
    (files.directory / "admin.pem").chmod(0o600)
    options = {"policy": "old.csv", "model": "model.conf", "tls-ca": "ca.pem", "tls-cert": "admin.pem"}
    words = [f"--{flag}={files.directory / name}" for flag, name in options.items()]
    return run_command("policy-rules", "--server", server.address, *words)


@pytest.mark.timeout(900)  # the released version may have to be built first
@pytest.mark.parametrize("release", ["", pytest.param(released.VERSION, marks=pytest.mark.long)])
def test_programs_keep_working_with_the_printed_rules(tmp_path, release):
    files = Files(tmp_path / "files")
    unchecked = [
        rule
        for name in ("shop", "billing", "worker")
        for rule in all_rules(name, "shop.orders", "shop.jobs", "invoices", "printers")
    ]
    files.write_policy(*OLD_POLICY, *(() if release else unchecked))
    config = files.config(cursors_stream_partitions=1)
    environment = released.environment() if release else {}
    with Server(tmp_path / "server", config, environment=environment) as server:
        done = run_programs(server, files, lambda: printed_rules(server, files, OLD_POLICY))
        assert done.status == 0, done.err
        assert "# p, intern, invoices, JoinConsumerGroup" in done.out
        assert "p, shop, shop.orders.1, RecordSubject" in done.out
        assert "shop.jobs.0" not in done.out
        assert server.stop() == 0
        policy = [*OLD_POLICY, *done.out.splitlines()]
        files.write_policy(*policy)
        server.environment = {}
        server.start()
        again = run_programs(server, files, lambda: printed_rules(server, files, policy))
        assert [line for line in again.out.splitlines() if not line.startswith("#")] == []
        with sync.connect(server.address, tls=files.context("intern")) as intern:
            with pytest.raises(PermissionDeniedError), intern.consumer("invoices", streams=["orders"]):
                pass
        wrong = printed_rules(server, files, ["p, shop, orders, publish"])
        assert (wrong.status, "line 1 can never apply" in wrong.err) == (1, True)


@pytest.mark.parametrize(
    ("expression", "rules"),
    [
        ("g(r.sub, p.sub) && keyMatch(r.obj, p.obj) && r.act == p.act", "p, team, o*, {}\ng, team-a, team"),
        (
            'r.sub == "root" || keyMatch(r.sub, p.sub) && r.obj == p.obj && r.act == p.act',
            "p, te*, orders, {}",
        ),
        (
            "regexMatch(r.sub, p.sub) && regexMatch(r.obj, p.obj) && regexMatch(r.act, p.act)",
            "p, ^te, ^o, {}",
        ),
    ],
)
def test_rules_keep_the_roles_and_patterns_of_the_policy(tmp_path, expression, rules):
    model, policy = tmp_path / "model.conf", tmp_path / "policy.csv"
    model.write_text(MODEL.partition("m = ")[0] + f"m = {expression}\n[role_definition]\ng = _, _\n")
    old = [rules.format(action) for action in ("CreateStream", "Subscribe")]

    def missing(lines):
        policy.write_text("\n".join(lines))
        found = MissingRules(model, policy)
        group = found.for_group('idle, "old"', ["orders"], (), is_queue=False)
        return [*found.for_stream("orders", ["shop.orders"]), *group.needed]

    assert missing([*old, *missing(old)]) == []
    allows = load_policy(model, policy).allows
    assert allows("team-a", "shop.orders", "RecordSubject")
    assert allows("team-a", 'idle, "old"', "LeaveConsumerGroup")
    assert not allows("team-a", "shop-orders", "RecordSubject")
    assert not allows("guest", 'idle, "old"', "JoinConsumerGroup")
