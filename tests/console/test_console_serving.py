"""`liftbridge console` as a process: what it prints, whom it serves, and how it ends."""

import json
import signal
import socket
import ssl

import httpx2 as httpx
import pytest
import trustme
from calls import TIMEOUT, create, publish, until
from console_support import OURS, environment, nobody, started, wait_for_cluster, write_passwords
from harness import run_command

from liftbridge.admin.dev.settings import start_console_process
from liftbridge.admin.errors import CommandError
from liftbridge.console.serving import ConsoleOptions, ListenAddress, login_of, parse_listen_address, url_of


@pytest.fixture(scope="module")
def http():
    with httpx.Client(headers=OURS, timeout=TIMEOUT) as client:
        yield client


def test_the_page_and_its_files_are_served_until_a_signal(shared):
    with started(shared.address) as (url, process), httpx.Client(timeout=TIMEOUT) as http:
        page = http.get(url)
        assert "<title>Liftbridge</title>" in page.text
        assert http.get(f"{url}app.js").headers["content-type"].startswith("text/javascript")
        assert http.get(f"{url}vendor/preact.js").status_code == 200
        assert http.get(f"{url}../app.py").status_code == 404
        session = http.get(f"{url}api/session", headers=OURS).json()
        assert session["changes"] is False
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT) == 0


def test_a_signal_right_after_the_url_is_printed_stops_the_console(shared):
    with started(shared.address) as (_, process):
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT) == 0
        assert b"Traceback" not in process.stderr.read()


def test_a_signal_ends_a_long_answer_without_a_traceback(shared, stubs, http):
    with started(shared.address) as (url, process):
        wait_for_cluster(url, http)
        with http.stream("GET", f"{url}api/tail", params={"stream": create(stubs)}) as response:
            assert response.status_code == 200
            process.send_signal(signal.SIGTERM)
            assert process.wait(TIMEOUT) == 0
            assert b"Traceback" not in process.stderr.read()


def test_new_messages_come_as_lines(shared, stubs, http):
    create(stubs, "fresh", partitions=2)
    with started(shared.address) as (url, _):
        wait_for_cluster(url, http)
        wanted = {"stream": "fresh", "text": "yes"}
        with http.stream("GET", f"{url}api/tail", params=wanted) as response:
            lines = response.iter_lines()
            assert json.loads(next(lines))["messages"] == []  # the subscriptions are live
            publish(stubs, "fresh", b"no")
            publish(stubs, "fresh", b"yes", partition=1)
            (message,) = json.loads(next(lines))["messages"]
            assert (message["partition"], message["offset"], message["value"]["text"]) == (1, 0, "yes")


def test_https(shared, tmp_path):
    ca = trustme.CA()
    issued = ca.issue_cert("127.0.0.1")
    certificate, key, authority = (tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem"))
    chain = [issued.cert_chain_pems[0].bytes(), ca.cert_pem.bytes()]
    certificate.write_bytes(b"".join(chain))
    issued.private_key_pem.write_to_path(key)
    ca.cert_pem.write_to_path(authority)
    with started(shared.address, "--https-cert", str(certificate), "--https-key", str(key)) as (url, _):
        assert url.startswith("https://127.0.0.1:")
        context = ssl.create_default_context(cafile=authority)
        assert httpx.get(url, verify=context, timeout=TIMEOUT).status_code == 200


def test_a_renewed_certificate_is_used_without_a_restart(shared, tmp_path):
    ca = trustme.CA()
    certificate, key, authority = (tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem"))
    ca.cert_pem.write_to_path(authority)

    def issue():
        issued = ca.issue_cert("127.0.0.1")
        certificate.write_bytes(issued.cert_chain_pems[0].bytes())
        key.write_bytes(issued.private_key_pem.bytes())
        return issued.cert_chain_pems[0].bytes()

    issue()
    with started(shared.address, "--https-cert", str(certificate), "--https-key", str(key)) as (url, process):
        port = int(url.rstrip("/").rpartition(":")[2])
        renewed = issue()
        until(lambda: ssl.get_server_certificate(("127.0.0.1", port)).split() == renewed.decode().split())
        # Half of a renewal changes nothing.
        certificate.write_bytes(trustme.CA().issue_cert("127.0.0.1").cert_chain_pems[0].bytes())
        assert any(b"cannot be used" in line for line in process.stderr)
        context = ssl.create_default_context(cafile=authority)
        assert httpx.get(url, verify=context, timeout=TIMEOUT).status_code == 200


@pytest.mark.parametrize(
    ("flags", "word"),
    [
        (("--listen", "nonsense"), "HOST:PORT"),
        (("--listen", "127.0.0.1:99999"), "HOST:PORT"),
        (("--auth-file", "/nonexistent"), "No such file"),
        (("--auth-file", "people", "--user-header", "X-User"), "choose one"),
    ],
)
def test_command_lines_that_make_no_sense(flags, word):
    with nobody() as address:
        done = run_command("console", "--server", address, *flags, environment=environment())
        assert done.status == 2
        assert word in done.err


# Nothing listens on these addresses here: the check comes first.
@pytest.mark.parametrize(
    ("listen", "private"),
    [
        ("127.0.0.1:1", True),
        ("localhost:1", True),
        ("[::1]:1", True),
        ("0.0.0.0:1", False),
        ("[::]:1", False),
        (":1", False),
        ("1", False),
    ],
)
def test_others_need_a_login(listen, private, tmp_path):
    place = parse_listen_address(listen)
    assert place.private is private
    if private:
        assert login_of(ConsoleOptions(), place) is None
    else:
        with pytest.raises(CommandError, match="needs a login"):
            login_of(ConsoleOptions(), place)
    assert login_of(ConsoleOptions(user_header="X-User"), place) is None
    file = write_passwords(tmp_path / "people", "ann")
    assert login_of(ConsoleOptions(auth_file=file), place) is not None


def test_all_interfaces_have_ipv4_and_ipv6():
    listeners = parse_listen_address(":0").listen()
    port = listeners[0].getsockname()[1]
    assert f":{port}/" in url_of(listeners[0])
    for host in ("127.0.0.1", *(["::1"] if len(listeners) > 1 else [])):
        socket.create_connection((host, port), TIMEOUT).close()
    for listener in listeners:
        listener.close()


def test_a_port_in_use_is_named(shared):
    with pytest.raises(CommandError, match="choose another address or port"):
        ListenAddress("127.0.0.1", shared.grpc_port).listen()


def test_a_console_beside_a_server_finds_a_free_port_and_ends_with_whoever_started_it(shared, http):
    url, process = start_console_process([shared.address], shared.grpc_port)
    with process:
        assert f":{shared.grpc_port}/" not in url
        assert http.get(f"{url}api/session").json()["changes"] is True
        process.stdin.close()
        assert process.wait(TIMEOUT) == 0
