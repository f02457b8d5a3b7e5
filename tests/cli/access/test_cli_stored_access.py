"""`token`, `grant`, `grants` and `restore --access` on clusters that store their tokens and grants."""

import contextlib
import http.client
import re
import shutil
import signal
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import released
import yaml
from calls import TIMEOUT, RequestQueue, drain, fresh, refused
from cli_support import cli, environment
from harness import Server, finish, start_command
from secured import Files, all_rules
from servers import NO_FAILOVER, Servers
from waiting import until

from liftbridge.client import Grant, RpcError, sync
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.protocol import token_file

Code = grpc.StatusCode


class SecuredServers(Servers):
    """Servers with TLS, no policy, and a copy each of a token file that has the first administrator."""

    def __init__(self, directory, count, **settings):
        self.directory = directory
        self.files = files = Files(directory / "files")
        self.ca = str(files.directory / "ca.pem")
        self.admin = cli(None, "token", "create", "admin", "--admin", "--file", str(files.tokens)).out.strip()
        config = files.config(
            authz=False, tls_client_authz_enabled=True, clustering_tls_ca=self.ca, **settings
        )
        del config["tls.client.auth.enabled"], config["tls.client.auth.ca"]
        config |= {"clustering.secret": "only these servers know this", "cursors.stream.partitions": 1}
        super().__init__(directory, count, config | NO_FAILOVER)

    def _start(self, server):
        server.directory.mkdir()
        server.config["tls.client.authz.tokens"] = str(shutil.copy(self.files.tokens, server.directory))
        super()._start(server)

    def wait_members(self, count):
        self.cli("cluster", "status", "--wait")

    def cli(self, *arguments, token=None, at=0, **more):
        login = {"LIFTBRIDGE_CLIENT_TLS_CA": self.ca, "LIFTBRIDGE_CLIENT_TOKEN": token or self.admin}
        return cli(self[at], *arguments, **login, **more)

    def client(self, token=None, at=0):
        return sync.connect(self[at].address, tls=sync.tls_context(ca=self.ca), token=token or self.admin)

    def service(self, *grant):
        """Create a client with a token and a grant, and return its name and the token."""
        name = fresh("service")
        self.cli("grant", name, *grant)
        return name, self.cli("token", "create", name).out.strip()

    def accepting(self, token):
        """Return for each running server whether it lets a token fetch the metadata."""
        calls = (server.api(self.files.anybody()).FetchMetadata for server in self.running())
        codes = [call.future(api_pb2.FetchMetadataRequest(), **login(token)).code() for call in calls]
        return [{Code.OK: True, Code.UNAUTHENTICATED: False}[code] for code in codes]


def login(token):
    return {"metadata": [("authorization", f"Bearer {token}")], "timeout": TIMEOUT}


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    # A server that has missed a few operations gets a snapshot.
    few = {"clustering_raft_snapshot_threshold": 4, "clustering_raft_cache_size": 1}
    with SecuredServers(tmp_path_factory.mktemp("access"), 3, **few) as made:
        made.cli("stream", "create", "orders")
        yield made


@pytest.mark.parametrize("ended", [Code.UNAUTHENTICATED, Code.PERMISSION_DENIED], ids=["token", "grant"])
def test_revocation_is_in_force_on_all_servers_when_the_command_returns(servers, ended):
    name, token = servers.service("manage", "orders")
    apis = [server.api(servers.files.anybody()) for server in servers.all]
    subscriptions = [api.Subscribe(api_pb2.SubscribeRequest(stream="orders"), **login(token)) for api in apis]
    requests = [RequestQueue() for _ in apis]
    acks = [api.PublishAsync(iter(each), **login(token)) for api, each in zip(apis, requests, strict=True)]

    def publish_everywhere():
        for each in requests:
            each.send(stream="orders", value=b"x", ackPolicy=api_pb2.ALL)
        return [next(each).asyncError.code for each in acks]

    for call in subscriptions:
        next(call)  # the handshake
    assert publish_everywhere() == [0] * 3
    if ended is Code.UNAUTHENTICATED:
        done = servers.cli("token", "revoke", name, at=1)
        assert servers.accepting(token) == [False] * 3
    else:
        done = servers.cli("grant", name, "manage", "orders", "--remove", at=1)
    assert publish_everywhere() == [api_pb2.PublishAsyncError.PERMISSION_DENIED] * 3
    assert not done.err
    assert [drain(call)[1] for call in subscriptions] == [ended] * 3
    for each in requests:
        each.close()


def test_changes_are_listed_and_audited_without_secrets(servers):
    name, token = servers.service("consume", "orders.*", "audit", "--group", "billing")
    servers.cli("token", "create", name, "--password", "--expires", "1d", stdin=b"correct horse battery\n")
    assert servers.accepting(f"{name}:correct horse battery") == [True] * 3
    again = servers.cli("grant", name, "consume", "audit", "--group", "billing")
    assert again.out == f"0 grants of client {name} added; 1 existed already\n"
    assert "no stream 'audit'" in again.err and "no token" not in again.err
    grants = servers.cli("grants", name).out
    assert grants == f"{name}\tconsume\taudit\tbilling\t\n{name}\tconsume\torders.*\tbilling\t\n"
    assert "there is no grant" in servers.cli("grant", name, "consume", "audit", "--remove", status=3).err
    assert "has no token" in servers.cli("token", "rotate", "nobody", status=3).err
    listed = servers.cli("token", "list", "--json")
    tokens = [each for each in listed.documents if each["client"] in (name, "admin")]
    assert [(each["kind"], each["admin"], each["servers"], bool(each["expires"])) for each in tokens] == [
        ("token", True, ["s0", "s1", "s2"], False),
        ("token", False, [], False),
        ("password", False, [], True),
    ]
    servers.cli("token", "revoke", name, "--id", tokens[1]["id"])
    assert servers.accepting(token) == [False] * 3
    assert servers.accepting(f"{name}:correct horse battery") == [True] * 3
    for server in servers.all:
        server.wait_log(f"grant added: {name} consume 'orders.*' --group billing; by client 'admin', peer ")
        server.wait_log(f"token revoked: {name}, id {tokens[1]['id']}; by client 'admin'")
        for secret in token, token_file.digest_of(token).hex(), "horse":
            assert secret not in server.log + listed.out


def test_rotation_under_load_loses_nothing(servers, tmp_path):
    stream, path = fresh(), tmp_path / "token"
    servers.cli("stream", "create", stream)
    name, token = servers.service("manage", stream)
    path.write_text(token)
    over, acked, read = threading.Event(), [], []

    def publish():
        with servers.client(path, at=1) as client, client.publisher(stream) as publisher:
            while not over.is_set():
                sent = [publisher.send(b"%d" % (len(acked) + number)) for number in range(50)]
                acked.extend(each.result().offset for each in sent)
            publisher.send(b"end").result()

    def subscribe():
        with servers.client(path, at=2) as client, client.subscribe(stream, start="earliest") as messages:
            while (value := next(messages).value) != b"end":
                read.append(int(value))

    def wait_for_more():
        wanted = len(acked) + 200
        until(lambda: len(read) > wanted or any(each.done() for each in load))

    with ThreadPoolExecutor() as threads:
        load = [threads.submit(publish), threads.submit(subscribe)]
        try:
            for _ in range(3):
                wait_for_more()
                new = servers.cli("token", "rotate", name).out.strip()
                assert servers.accepting(token) + servers.accepting(new) == [True] * 6
                path.with_suffix(".new").write_text(new)
                path.with_suffix(".new").replace(path)
                wait_for_more()
                servers.cli("token", "revoke", name, "--id", token_file.digest_of(token)[:4].hex())
                token = new
            wait_for_more()
        finally:
            over.set()
        for each in load:
            each.result()
    assert read == acked == list(range(len(acked)))


def test_open_call_outlasts_a_rotation_and_ends_with_the_grace_period(servers):
    stream = fresh()
    servers.cli("stream", "create", stream)
    name, old = servers.service("consume", stream)
    call = (
        servers[1]
        .api(servers.files.anybody())
        .Subscribe(api_pb2.SubscribeRequest(stream=stream), **login(old))
    )
    next(call)
    assert "its other tokens end within 1h" in servers.cli("token", "rotate", name).err
    servers.cli("publish", stream, "x", "--stream")
    assert next(call).value == b"x"
    new = servers.cli("token", "rotate", name, "--grace", "1s").out.strip()
    assert drain(call) == ([], Code.UNAUTHENTICATED)
    assert servers.accepting(new) == [True] * 3


def test_thousands_of_grants_take_one_operation_for_each_thousand(servers):
    grants = [Grant(f"many-{number % 700}", "publish", f"stream-{number}") for number in range(2500)]
    with servers.client(at=1) as client:
        before = client.cluster.access().grants
        assert client.cluster.change_grants(add=grants, dry_run=True).added == 2500
        assert client.cluster.access().grants == before
        assert client.cluster.change_grants(add=grants).added == 2500
        assert client.cluster.access().grants == tuple(sorted([*before, *grants]))
        assert client.cluster.change_grants(add=grants[:1], remove=grants[1:]).removed == 2499
    servers[1].wait_log("grant removed: many-399 publish stream-2499")
    assert len(set(re.findall(r"grant added: many-.*, operation (\d+)", servers[1].log))) == 3


@pytest.mark.parametrize(
    ("method", "message", "text"),
    [
        ("ChangeGrants", {"add": [{"client": "a", "role": "admin"}] * 1001}, "at most 1,000"),
        ("ChangeGrants", {"add": [{"client": "a", "role": "read", "stream": "s"}]}, "there is no role"),
        ("ChangeGrants", dict.fromkeys(("add", "remove"), ({"client": "a", "role": "admin"},)), "both adds"),
        ("CreateToken", {"client": "a", "hash": f"sha256:{'0' * 64} admin"}, "the hash is neither"),
        ("CreateToken", {"client": "a b", "hash": f"sha256:{'0' * 64}"}, "not a valid client name"),
        ("CreateToken", {"client": "a", "expires": 1 << 62}, "too far ahead"),
        ("RestoreAccess", {"access": {"tokens": [{"line": "junk"}]}}, "a stored token is invalid"),
    ],
)
def test_invalid_request_is_refused(servers, method, message, text):
    call = (
        servers[0].api(servers.files.anybody()).channel.unary_unary(f"/liftbridge.cluster.Cluster/{method}")
    )
    with refused(Code.INVALID_ARGUMENT, text):
        call(getattr(cluster_pb2, f"{method}Request")(**message).SerializeToString(), **login(servers.admin))


def test_token_file_in_the_directory_is_used_unless_a_flag_names_the_cluster(servers, tmp_path):
    def run(*arguments, **more):
        variables = environment(
            LIFTBRIDGE_CLIENT_SERVER=servers[0].address,
            LIFTBRIDGE_CLIENT_TLS_CA=servers.ca,
            LIFTBRIDGE_CLIENT_TOKEN=servers.admin,
            **more,
        )
        prepare = f"import os; os.chdir({str(tmp_path)!r})"
        done = finish(start_command(("token", *arguments), variables, prepare=prepare), b"", TIMEOUT)
        return done.out + done.err

    assert "is stored in the cluster" in run("create", "both")
    in_pod = {"LIFTBRIDGE_TLS_CLIENT_AUTHZ_TOKENS": str(servers.files.tokens)}
    assert "is stored in the cluster" in run("create", "pod", **in_pod)
    assert "--admin needs --file" in run("create", "root", "--admin")
    (tmp_path / "tokens").touch()
    for name in "both", "local":
        assert "The cluster was not used" in run("create", name)
    assert "is stored in the cluster" in run("create", "flag", "--server", servers[1].address)
    assert "nothing was revoked; choose with" in run("revoke", "both")
    assert "1 token of client local removed from" in run("revoke", "local")
    assert [each.name for each in token_file.read(tmp_path / "tokens")] == ["both"]


def test_rotation_does_not_drop_an_expiry(servers):
    name = fresh()
    servers.cli("token", "create", name, "--expires", "1d")
    assert "such as --expires 90d" in servers.cli("token", "rotate", name, status=2).err
    assert "expires at" in servers.cli("token", "rotate", name, "--expires", "2d").err


def test_starting_server_knows_the_stored_tokens_before_it_finds_its_cluster(tmp_path):
    with SecuredServers(tmp_path, 1, http_listen="127.0.0.1:0", http_authz_enabled=True) as servers:
        server, first = servers[0], servers.admin
        _, prometheus = servers.service("observe", "*")
        done = servers.cli("token", "rotate", "admin", "--grace", "0s")
        assert "the grant `admin admin` is added" in done.err
        assert "put the new token into LIFTBRIDGE_CLIENT_TOKEN" in done.err
        server.stop()
        servers.nats.stop()
        server.spawn()
        endpoints = r"metrics and health at https://127\.0\.0\.1:(\d+)"
        (port,) = until(lambda: re.findall(endpoints, server.log)[1:])

        def status(token):
            context = ssl.create_default_context(cafile=servers.ca)
            connection = http.client.HTTPSConnection("127.0.0.1", int(port), timeout=TIMEOUT, context=context)
            with contextlib.closing(connection):
                connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
                return connection.getresponse().status

        assert [status(prometheus), status(first)] == [200, 401]
        assert not server.is_up


def test_server_that_was_down_enforces_what_it_has_missed(servers):
    name, old = servers.service("observe", "orders")
    servers[2].stop()
    done = servers.cli("token", "rotate", name, "--grace", "0s", status=10)
    assert "server s2 did not answer, so the change applies there once it has caught up" in done.err
    other, revoked = servers.service("observe", "orders")
    assert "server s2 did not answer" in servers.cli("token", "revoke", other, status=10).err
    declared = yaml.safe_load(servers.cli("export").out)
    del declared["grants"][other]
    pruning = "apply", "-f", "-", "--prune-grants"
    done_by_apply = servers.cli(*pruning, stdin=yaml.safe_dump(declared).encode(), status=10)
    assert "is applied, but server s2 did not answer" in done_by_apply.err
    for number in range(12):
        servers.cli("grant", name, "observe", f"other-{number}")
    servers[2].start()
    assert servers.accepting(revoked) == [False] * 3
    assert servers.accepting(old) + servers.accepting(done.out.strip()) == [False] * 3 + [True] * 3


def test_revocation_without_a_majority_names_that_cause(tmp_path):
    with SecuredServers(tmp_path, 3) as servers:
        name, _ = servers.service("observe", "orders")
        every = ",".join(server.address for server in servers)
        servers[1].stop()
        servers[2].stop()
        done = servers.cli("token", "revoke", name, "--server", every, status=1)
        assert "a change needs a majority" in done.err


def test_way_back_in_needs_the_token_file_of_one_server(tmp_path):
    with SecuredServers(tmp_path, 2) as servers:
        lost, file = servers.admin, servers[1].config["tls.client.authz.tokens"]
        assert "without an administrator" in servers.cli("token", "revoke", "admin", status=1).err
        rescue = cli(None, "token", "create", "rescue", "--admin", "--file", file).out.strip()
        servers[1].process.send_signal(signal.SIGHUP)
        servers[1].wait_log("the new tokens are in force")
        assert servers.accepting(rescue) == [False, True]
        servers.admin = servers.cli(
            "token", "rotate", "admin", "--grace", "0s", token=rescue, at=1
        ).out.strip()
        servers.cli("token", "revoke", "rescue")
        assert "without an administrator" in servers.cli("grant", "admin", "admin", "--remove", status=1).err
        servers.join()  # with a copy of the file that has the lost token
        assert servers.accepting(lost) + servers.accepting(rescue) == [False] * 6
        assert servers.cli("grants", at=2).out == "admin\tadmin\t\t\t\n"
        # The mark of a revoked token gives nothing to a later client of the same name.
        servers.cli("grants", token=servers.cli("token", "create", "rescue").out.strip(), at=1, status=6)


def test_tokens_and_grants_survive_recovery_and_backups(tmp_path, s3):
    backups = str(tmp_path / "backup"), f"s3://bucket/{fresh()}"
    with SecuredServers(tmp_path / "old", 2) as old:
        old.cli("stream", "create", "orders")
        _, token = old.service("publish", "orders")
        name, revoked = old.service("publish", "orders")
        for backup in backups:
            old.cli("backup", "--all", "-o", backup)
        old.cli("token", "revoke", name)
        old.cli("restore", backups[0], "--access")
        assert old.accepting(revoked) == [False] * 2
        grants = old.cli("grants").out
        for server in old.all:
            server.kill()
        cli(None, "recover", str(old[1].data_dir), "--accept-loss")
        old[1].start()
        assert old.cli("grants", at=1).out == grants
        assert old.accepting(token) + old.accepting(revoked) == [True, False]

    with SecuredServers(tmp_path / "new", 1) as new:
        assert "which `restore --access` adds" in new.cli("restore", backups[0]).err
        assert new.accepting(token) == [False]
        counted = cli(None, "restore", backups[0], "--access", "--dry-run")
        assert counted.out == "the backup has 2 tokens and 2 grants\n"
        assert "2 tokens and 2 grants are restored" in new.cli("restore", backups[1], "--access").out
        assert new.cli("grants").out == grants
        new.cli("publish", "orders", "x", "--stream", token=token)

        name, reader = new.service("consume", "*")
        new.cli("grant", name, "observe", "*")
        assert "lacks the tokens and grants" in new.cli("backup", "--all", "-o", backups[0], token=reader).err
        assert "has no tokens and grants" in new.cli("restore", backups[0], "--access", status=1).err


def test_nothing_is_stored_where_authorization_is_off(shared):
    for command in ("token", "create", "billing"), ("grant", "billing", "admin"), ("token", "revoke", "a"):
        done = cli(None, *command, "--server", shared.address, status=1)
        assert "authorization is off on server" in done.err and not done.out
    assert "everybody may do everything there" in cli(shared, "grants").err


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_upgraded_server_keeps_its_files_and_stores_nothing_before_the_upgrade_is_finished(tmp_path):
    files = Files(tmp_path / "files")
    admin, shop = files.add_token("admin"), files.add_token("shop")
    of_shop = ["p, shop, *, FetchMetadata", "p, shop, orders, Publish"]
    of_admin = [
        "p, admin, orders, CreateStream",
        "p, admin, orders, RecordSubject",
        "p, admin, *, FetchMetadata",
    ]
    files.write_policy(*of_shop, *of_admin)
    config = files.config(tls_client_authz_tokens=str(files.tokens))
    tls = sync.tls_context(ca=files.directory / "ca.pem")

    def outcomes():
        """Return the status of what the policy allows the shop, and of what it does not."""
        api, codes = server.api(files.anybody()), []
        for call, request in (
            (api.Publish, api_pb2.PublishRequest(stream="orders", value=b"x")),
            (api.FetchPartitionMetadata, api_pb2.FetchPartitionMetadataRequest(stream="orders")),
            (api.DeleteStream, api_pb2.DeleteStreamRequest(name="orders")),
        ):
            codes.append(call.future(request, **login(shop)).code())
        return codes

    with Server(tmp_path / "server", config, environment=released.environment()) as server:
        with sync.connect(server.address, tls=tls, token=admin) as client:
            client.create_stream("orders")
        before = outcomes()
        assert before == [Code.OK, Code.PERMISSION_DENIED, Code.PERMISSION_DENIED]
        server.stop()
        files.write_policy(*of_shop, *all_rules("admin", "orders"))
        server.environment = {}
        server.start()
        assert outcomes() == before
        grant = Grant("shop", "observe", "orders")
        with sync.connect(server.address, tls=tls, token=admin) as client:
            with pytest.raises(RpcError, match=r"`liftbridge cluster upgrade finish`.*--file"):
                client.cluster.change_grants(add=[grant])
            login_flags = {
                "LIFTBRIDGE_CLIENT_TLS_CA": str(files.directory / "ca.pem"),
                "LIFTBRIDGE_CLIENT_TOKEN": admin,
            }
            file = b"streams: {jobs: {queues: {workers: {max-deliver: 3}}}}"
            assert (
                "nothing was changed"
                in cli(server, "apply", "-f", "-", stdin=file, status=1, **login_flags).err
            )
            assert client.cluster.status().upgrade.rollback_version == released.VERSION
            client.cluster.finish_upgrade()
            assert outcomes() == before
            client.cluster.change_grants(add=[grant])
            assert outcomes() == [Code.OK, Code.OK, Code.PERMISSION_DENIED]
            client.cluster.revoke_tokens("shop")
        assert outcomes() == [Code.UNAUTHENTICATED] * 3


def test_apply_adds_grants_and_removes_them_only_when_asked(tmp_path):
    def apply(text, *flags, **more):
        return servers.cli("apply", "-f", "-", *flags, stdin=text.encode(), **more)

    def edit(limit):
        return f"streams:\n  team.a: {{retention-max-messages: {limit}, queues: {{g: {{max-deliver: 2}}}}}}\n"

    with SecuredServers(tmp_path, 1) as servers:
        ci, token = servers.service("admin")
        _, team = servers.service("manage", "team.*")
        _, observer = servers.service("observe", "team.*")
        servers.cli("stream", "create", "secret")
        assert "secret" not in apply(edit(5), token=team).err
        assert "may remove messages" in apply(edit(4), "--dry-run", token=observer, status=13).out
        assert "--without-grants" in servers.cli("export", token=team, status=6).err
        assert servers.cli("export", "--without-grants", token=team).out.count("team.a:") == 1

        shop = "grants:\n  shop:\n  - {role: publish, stream: [a, b]}\n"
        done = apply(shop)
        assert done.out == "+ grant shop publish a\n+ grant shop publish b\napplied 2 changes\n"
        assert "grant shop publish a names a stream that is neither" in done.err
        assert "--without-grants" in apply(shop, "--dry-run", token=observer, status=6).err
        assert f"does not mention grant {ci} admin; --prune-grants" in done.err
        exported = servers.cli("export").out
        assert apply(exported, "--prune-grants").out == "no changes\n"
        assert not any(secret in exported for secret in (token, team, servers.admin))
        assert "no key `grants`" in apply(edit(5), "--prune-grants", status=2).err

        assert "all grants would be removed" in apply("grants:", "--prune-grants", status=1).err
        assert "an administrator would lose" in apply(shop, "--prune-grants", status=1).err

        servers.cli("token", "revoke", "admin")
        refused = apply(edit(6) + shop, "--prune-grants", "--yes", token=token, status=1)
        assert (f"add the line `{ci}: [{{role: admin}}]`" in refused.err, refused.out) == (True, "")
        done = apply(f"{shop}  {ci}: [{{role: admin}}]", "--prune-grants", token=token)
        assert done.out.count("- grant service") == 2
        servers.cli("stream", "list", token=team, status=6)
