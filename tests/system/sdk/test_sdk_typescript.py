"""The TypeScript library in CommonJS programs, which take their settings from the environment."""

import json
import os
import subprocess

import client_builds
import pytest
from calls import create, fresh, publish, read_all
from harness import Server
from sdk_drivers import PATIENCE
from secured import Files, all_rules

pytestmark = pytest.mark.timeout(client_builds.BUILD_SECONDS)


def run(body, address, stream, **variables):
    """Run the body of an async function, which has `client` and `stream`. Return the JSON that it prints."""
    program = f"""
        const {{ Client }} = require("liftbridge-client");
        const print = (value) => console.log(JSON.stringify(value));
        const client = new Client({{ log: (line) => client.onLog(line) }}), stream = "{stream}";
        client.onLog = console.error;
        (async () => {{ {body} }})();"""
    inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    output = subprocess.check_output(
        [client_builds.program("node"), "--throw-deprecation", "-e", program],
        cwd=client_builds.library("typescript"),
        env=inherited | {"LIFTBRIDGE_CLIENT_SERVER": address} | variables,
        timeout=PATIENCE,
    )
    return [json.loads(line) for line in output.splitlines()]


def test_null_key_and_header_named_proto_reach_every_reader(server, api):
    body = """
        const headers = { ["__proto__"]: "a" };
        await client.producer(stream).publish({ key: null, value: "other" });
        await client.producer(stream).publish({ key: null, value: null, headers });
        const show = ({ key, value, headers }) =>
          print([`${key}`, `${value}`, `${new Map(Object.entries(headers)).get("__proto__")}`]);
        show((await (await client.subscribe({ stream, headers })).next()).value);
        const stop = new AbortController();
        const last = (record, end) => record.offset === 1n && (show(record), end());
        const handler = ({ records }) => last(records.at(-1), () => stop.abort());
        await client.consume({ group: stream, streams: [stream], signal: stop.signal, handler });
        await client.work({ stream, group: "jobs", handler: (job) => last(job, () => client.close()) });"""
    assert run(body, server.address, create(api)) == [["", "", "a"]] * 3


@pytest.mark.parametrize("reader", ["consume", "work"])
def test_close_in_a_handler_flushes_returns_and_commits(server, api, reader):
    stream, results = create(api), create(api)
    body = f"""
        let acked = 0;
        const producer = client.producer("{results}");
        async function handler(given) {{
          const {{ value }} = given.records?.[0] ?? given;
          await producer.send({{ value }}, ({{ error }}) => (acked += !error));
          await client.close();
          print(acked);
        }}
        await client.{reader}({{ group: stream, stream, streams: [stream], handler }});"""
    for value in (b"first", b"second"):
        publish(api, stream, value)
        assert run(body, server.address, stream) == [1]
    assert [message.value for message in read_all(api, results)] == [b"first", b"second"]


def test_member_reports_its_handler_while_it_hangs(server, api):
    stream = create(api)
    publish(api, stream, b"tea")
    body = """
        const warned = new Promise((resolve) => {
          client.onLog = (line) => line.includes("the handler has not returned") && resolve(line);
        });
        const alive = setInterval(() => {}, 1000);
        const handler = async () => (print(await warned), client.close());
        await client.consume({ group: stream, streams: [stream], timeoutMs: 2000, handler });
        clearInterval(alive);"""
    [warning] = run(body, server.address, stream)
    assert f"{stream}/0 at offset 0: the handler has not returned within 2s" in warning


def test_appends_of_one_client_reach_all_partitions_and_history_has_a_range(server):
    body = """
        await client.ensureStream(stream, { keyed: true, partitions: 3, moreSubjects: [`${stream}-b`] });
        const partitions = new Set();
        for (const value of "abc")
          for (const key of "uvwxyz") partitions.add((await client.append(stream, key, [value])).partition);
        print(partitions.size);
        const start = (await client.history(stream, "u"))[1].offset;
        for (const options of [{}, { limit: 2 }, { start }, { start, reverse: true }])
          print((await client.history(stream, "u", options)).map((each) => each.value).join(""));
        for (const stop of ["latest", new Date(0)]) {
          let count = 0;
          for await (const _ of await client.subscribe({ stream, stop })) count++;
          print(count);
        }
        await client.close();"""
    assert run(body, server.address, fresh()) == [3, "abc", "ab", "bc", "ba", 18, 0]


def test_helper_explains_a_missing_program(tmp_path):
    body = 'await require("liftbridge-client").startTestServer().catch((error) => print(error.message));'
    missing = {"LIFTBRIDGE_TEST_PROGRAM": str(tmp_path / "missing"), "TMPDIR": str(tmp_path)}
    [message] = run(body, "", "", **missing)
    assert "missing as their server, and it is not found" in message
    assert not list(tmp_path.iterdir())


def test_loopback_does_not_go_to_the_web_proxy(server, api):
    body = """
        const proxy = require("node:net").createServer(() => (print("proxy"), process.exit()));
        await new Promise((resolve) => proxy.listen(0, "127.0.0.1", resolve));
        process.env.http_proxy = `http://127.0.0.1:${proxy.address().port}`;
        await client.producer(stream).publish({ value: "tea" });
        print("stored");
        proxy.close();
        await client.close();"""
    assert run(body, server.address, create(api)) == ["stored"]


@pytest.mark.parametrize("certified", ["127.0.0.1", "ip-address.invalid"])
def test_tls_to_an_ip_address_needs_a_certificate_for_that_address(tmp_path, certified):
    files = Files(tmp_path)
    pair = files.ca.issue_cert(certified)
    files.put("server.key", pair.private_key_pem.bytes())
    files.put("server.pem", pair.cert_chain_pems[0].bytes())
    files.write_policy(*all_rules("joe", "orders"))
    files.put("joe.token", files.add_token("joe") + "\n")
    (tmp_path / "joe.token").chmod(0o600)
    variables = {"LIFTBRIDGE_CLIENT_TLS_CA": "~/ca.pem", "LIFTBRIDGE_CLIENT_TOKEN_FILE": "~/joe.token"}
    body = """
        const refused = new Promise((resolve) => {
          client.onLog = (line) => /altnames|ALTNAME/.test(line) && resolve("refused");
        });
        print(await Promise.race([client.ensureStream(stream), refused]));
        await client.close();"""
    with Server(tmp_path / "server", files.config(tls_client_authz_tokens=str(files.tokens))) as server:
        printed = run(body, server.address, "orders", HOME=str(tmp_path), **variables)
    assert printed == [True if certified == "127.0.0.1" else "refused"]
