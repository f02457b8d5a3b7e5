"""What happens to the pods of the Helm chart: `pod_scenarios.py NAME`, in namespaces (`test_deploy_pods.py`).

A scenario ends with 0, or with the error and the last lines of each pod's log.
"""

import re
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import strangers
from pods import PROGRAMS, SECONDS, Kubernetes, Volume
from waiting import until

from liftbridge.client import sync

SERVER = "logs-liftbridge"
SMALL = {"cursors.stream.partitions": 1, "activity.stream.enabled": False}


def active(cluster, pod=f"{SERVER}-0"):
    """The ids of the active servers."""
    lines = cluster.exec(pod, "liftbridge", "cluster", "brokers").splitlines()
    return {line.split("\t")[0] for line in lines if "\tactive\t" in line}


def names(count):
    return {f"{SERVER}-{number}" for number in range(count)}


def one_three_one_three(cluster):
    """Scale up, down and up again. Pods come back with their names and volumes, and the messages stay."""
    values = {"replicas": 1, "nats": {"replicas": 1}, "config": SMALL, "waitForReplicasSeconds": 10}
    cluster.install(values)
    cluster.exec(f"{SERVER}-0", "liftbridge", "stream", "create", "orders")
    cluster.exec(f"{SERVER}-0", "liftbridge", "publish", "--stream", "orders", "first")
    cluster.install(values | {"replicas": 3})
    assert active(cluster) == names(3)
    assert "\tzone-2\t" in cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "brokers")
    cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "replicas", "orders", "3")
    cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "status", "--wait")
    cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "replicas", "orders", "1")
    cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "status", "--wait")
    for number in (2, 1):
        cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "remove", f"{SERVER}-{number}", "--wait")
    cluster.install(values)
    assert active(cluster) == names(1)
    cluster.install(values | {"replicas": 3})
    assert active(cluster) == names(3)
    cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "status", "--wait")
    assert "first" in cluster.exec(
        f"{SERVER}-2", "liftbridge", "subscribe", "orders", "--all-partitions", "--until-end"
    )


def upgrade_with_everything_protected(cluster):
    """IPv6 only, TLS, and a login for NATS. An upgrade and a renewed certificate interrupt nobody."""
    import trustme  # slow to import, and the short scenario does not need it

    authority = trustme.CA()

    def renew():
        hosts = (f"*.{SERVER}-servers.data.svc.cluster.local", f"{SERVER}.data.svc", "localhost")
        issued = authority.issue_cert(*hosts)
        files = {"tls.crt": issued.cert_chain_pems[0], "tls.key": issued.private_key_pem}
        certificate.write(
            {name: pem.bytes() for name, pem in files.items()} | {"ca.crt": authority.cert_pem.bytes()}
        )
        return files["tls.crt"].bytes()

    certificate = cluster.secrets["certificate"] = Volume(cluster.directory / "secrets" / "certificate")
    renew()
    login = cluster.secrets["login"] = Volume(cluster.directory / "secrets" / "login")
    login.write({"user": b"lift", "password": b"73 #{blank}';$x"})
    values = {
        "config": SMALL,
        "nats": {"replicas": 2, "existingSecret": "login"},
        "tls": {"existingSecret": "certificate"},
    }
    cluster.install(values)
    assert active(cluster) == names(3)
    inside = [f"{SERVER}-0", "liftbridge"]
    cluster.exec(*inside, "stream", "create", "orders", "--replication-factor", "3")

    # Messages that are published during an upgrade are stored once each.
    ended, sent = threading.Event(), []

    def publish():
        while not ended.is_set():
            line = str(len(sent))
            done = cluster.pods["client-0"].run(["liftbridge", "publish", "--stream", "orders", line])
            sent.append((line, done.returncode, done.stderr))

    client = cluster.start_client(SERVER)
    thread = threading.Thread(target=publish)
    thread.start()
    try:
        cluster.install(values | {"podAnnotations": {"restarted": "now"}})
    finally:
        ended.set()
        thread.join()
    assert all(not status for _, status, _ in sent), sent
    read = client.run(["liftbridge", "subscribe", "orders", "--until-end"]).stdout
    assert re.findall(r"\t(\d+)$", read, re.MULTILINE) == [line for line, _, _ in sent]

    new = renew()
    address = cluster.pods[f"{SERVER}-1"].addresses[0]

    def shown():
        command = ["openssl", "s_client", "-connect", f"[{address}]:9292", "-showcerts"]
        return subprocess.run(command, input=b"", capture_output=True, check=False).stdout

    until(lambda: new.split(b"\n")[1] in shown(), SECONDS)


def clients_outside(cluster):
    """Clients outside subscribe through forwarded ports and the ports of nodes, and need a token for it."""
    nodes = [f"127.0.0.5:{30000 + number}" for number in range(3)]
    external = {"type": "NodePort", "addresses": nodes}
    config = SMALL | {"clustering.session.timeout": "15s", "busy.polling": False}  # no server dies here
    cluster.install({"config": config, "nats": {"replicas": 2}, "external": external})
    for number in range(3):
        forward("127.0.0.1", 19292 + number, cluster.pods[f"{SERVER}-{number}"])
        forward("127.0.0.5", 30000 + number, cluster.pods[f"{SERVER}-{number}"])
    # As the notes of the chart say.
    ca, token = cluster.secrets[f"{SERVER}-tls"].path / "ca.crt", cluster.directory / "shop.token"
    created = cluster.pods[f"{SERVER}-0"].run(["liftbridge", "token", "create", "shop"])
    assert created.returncode == 0, created.stderr
    token.touch(0o600)
    token.write_text(created.stdout)
    cluster.exec(f"{SERVER}-0", "liftbridge", "grant", "shop", "manage", "orders*")
    with sync.connect("localhost:19293", tls=sync.tls_context(ca=ca), token=token) as client:
        client.create_stream("orders", partitions=6)
        for number in range(6):
            client.publish("orders", b"value %d" % number, partition=number)
    for server in ("localhost:19293", nodes[0]):
        command = ["subscribe", "orders", "--all-partitions", "--until-end", "--server", server]
        command += ["--tls-ca", ca, "--token-file", token]
        done = subprocess.run(
            [PROGRAMS / "liftbridge", *command], capture_output=True, text=True, check=False, timeout=SECONDS
        )
        assert not done.returncode, done.stderr
        assert len(re.findall("value", done.stdout)) == 6, done.stdout
    assert "All is well" in cluster.exec(f"{SERVER}-0", "liftbridge", "cluster", "status", "--wait")
    server, nats = (cluster.pods[name].addresses[0] for name in (f"{SERVER}-0", f"{SERVER}-nats-0"))
    strangers.check_api("localhost:19292", ca, "orders")
    strangers.check_metrics(server, 9300, "orders")
    assert strangers.open_ports(nats, (4222, 6222, 8222)) == {4222, 6222}
    strangers.check_nats(nats, 4222, "orders")
    strangers.check_route(nats, 6222)


def forward(host, port, pod):
    """`kubectl port-forward --address HOST POD PORT:9292`"""
    listener = socket.create_server((host, port))
    family = socket.AF_INET6 if ":" in pod.addresses[0] else socket.AF_INET

    def pump(source, target):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)

    def accept():
        while True:
            near, _ = listener.accept()
            far = socket.socket(family)
            far.connect((pod.addresses[0], 9292))
            for pair in ((near, far), (far, near)):
                threading.Thread(target=pump, args=pair, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


SCENARIOS = {
    "one_three_one_three": (one_three_one_three, (4,)),
    "upgrade_with_everything_protected": (upgrade_with_everything_protected, (6,)),
    "clients_outside": (clients_outside, (4, 6)),
}


def main(name):
    scenario, families = SCENARIOS[name]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        cluster = Kubernetes(directory, families)
        try:
            scenario(cluster)
        except BaseException:
            print(*cluster.pods.values(), sep="\n", file=sys.stderr)
            raise
        finally:
            cluster.kill()


if __name__ == "__main__":
    main(sys.argv[1])
