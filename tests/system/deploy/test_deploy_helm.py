"""The Helm chart: rendered by helm, checked against the schemas of Kubernetes, and read by the server."""

import contextlib
import functools
import json
import re
import ssl
import subprocess
import sys
from base64 import b64decode, b64encode

import pytest
import trustme
import yaml
from calls import until
from cryptography import x509
from deploy_tools import DEPLOY, program, run
from harness import run_command
from kubernetes_api import kubernetes_api

from liftbridge import __version__
from liftbridge.broker.config import load
from liftbridge.broker.config.values import server_addresses
from liftbridge.broker.stream_info.metadata_responses import ExternalAddressTable
from liftbridge.net.nats.embedded import find_nats_server

CHART = DEPLOY / "helm" / "liftbridge"
KUBERNETES = ("1.25", "1.34")  # the oldest that the chart takes, and a new one
ZONE_LABEL = "topology.kubernetes.io/zone"
VALUES = {
    "defaults": {},
    "one server": {"replicas": 1, "nats": {"replicas": 1}, "antiAffinity": "hard"},
    "an existing NATS and all secrets": {
        "replicas": 5,
        "secure": True,
        "admin": {"existingSecret": "the-administrator"},
        "image": {
            "repository": "registry.example.org/liftbridge",
            "tag": "7",
            "pullSecrets": [{"name": "pull"}],
        },
        "nats": {
            "enabled": False,
            "servers": ["tls://a:4222", "nats://b:4222"],
            "existingSecret": "nats-login",
        },
        "clusterSecret": {"existingSecret": "the-secret"},
        "tls": {"existingSecret": "the-certificate"},
        "transition": {"oldSecret": "the-old-secret"},
        "encryption": {"existingSecret": "the-key"},
        "persistence": {"storageClass": "fast"},
        "nodeSelector": {"disk": "nvme"},
        "tolerations": [{"key": "logs", "operator": "Exists"}],
        "priorityClassName": "high",
        "podAnnotations": {"a": "b"},
        "extraEnv": [{"name": "GOMAXPROCS", "value": "1"}],
        "extraVolumes": [{"name": "more", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
        "service": {"type": "LoadBalancer", "annotations": {"c": "d"}},
        "waitForReplicasSeconds": 0,
    },
    "a transition to TLS": {
        "secure": False,
        "tls": {"existingSecret": "the-certificate"},
        "transition": {"acceptPlaintext": True},
    },
    "clients outside": {
        "external": {
            "addresses": ["logs.example:1", "10.0.0.2:9292", "[fd00::3]:9292"],
            "address": "10.0.0.1:443",
            "annotations": {"a": "b"},
        }
    },
    "clients outside by ports of the nodes": {
        "replicas": 2,
        "external": {"type": "NodePort", "addresses": ["node.example:30001", "node.example:30002"]},
    },
    "NATS with a login": {
        "secure": False,
        "nats": {"existingSecret": "nats-login", "extraConfig": "max_payload: 4MB"},
    },
    # Kubernetes wants texts in all these places.
    "numbers and booleans": {
        "image": {"pullSecrets": ["registry"]},
        "nodeSelector": {"gpu": True},
        "tolerations": [{"key": "a", "operator": "Equal", "value": True, "tolerationSeconds": 1000000}],
        "podAnnotations": {"version": 1000000},
        "service": {"annotations": {"seconds": 300}},
        "extraEnv": [{"name": "GOMAXPROCS", "value": 1}],
    },
    # `helm upgrade --reuse-values` gives the values of the first versions, which did not know these.
    "values of an older chart": {"external": None, "zones": None, "secure": None, "admin": None},
    "zones before Kubernetes 1.35": {"zones": {"spread": "hard", "readNode": True}},
    "a part of another chart": {"enabled": True, "global": {"a": 1}},
}


# A helm that Go has built believes in an ancient Kubernetes.
TEMPLATE = ("template", "logs", CHART, "--namespace", "data", "--kube-version", KUBERNETES[-1])


def objects_in(text):
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return [each for each in yaml.load_all(text, loader) if each]


@functools.cache
def template(values):
    return run("helm", *TEMPLATE, "--values", "-", input=values)


def render(values):
    """The objects that helm makes, by kind and name."""
    objects = objects_in(template(yaml.safe_dump(values)))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


@pytest.fixture(params=VALUES)
def rendered(request):
    return render(VALUES[request.param])


def test_the_versions_are_those_of_the_package():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == chart["version"] == __version__
    assert "dependencies" not in chart


@pytest.mark.parametrize("kubernetes", KUBERNETES)
def test_kubernetes_knows_all_fields(kubernetes):
    validator = pytest.importorskip("kubernetes_validate", reason="pip install --group deploy")
    # Most objects are the same for most values, and each validation loads the whole schema.
    distinct = {repr(each): each for values in VALUES.values() for each in render(values).values()}
    for each in distinct.values():
        validator.validate(each, kubernetes, strict=True)


RELEASES = ("2026-logs", "logs.v1", "1-liftbridge", "a" * 39, "a" * 53, "liftbridge-" + "a" * 42)


@pytest.mark.parametrize("release", RELEASES)
def test_objects_have_valid_names_in_each_release(release):
    text = run(
        "helm", TEMPLATE[0], release, *TEMPLATE[2:], "--set-json", 'external.addresses=["a:1","b:1","c:1"]'
    )
    for each in objects_in(text):
        name = each["metadata"]["name"]
        assert re.fullmatch(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?", name), name
        if each["kind"] == "StatefulSet":
            assert len(name) <= 52  # pods have a label with the name and a hash


@pytest.mark.parametrize("each", [[], ["a.example:1", "b.example:1", "c.example:1"]])
def test_one_external_service_leads_to_all_servers(each):
    objects = render({"external": {"address": "logs.example:443", "addresses": each}})
    assert sum(name.endswith("-external") for _, name in objects) == 1 + len(each)
    spec = objects["Service", "logs-liftbridge-external"]["spec"]
    assert (spec["type"], spec["ports"][0]["port"]) == ("LoadBalancer", 443)
    assert spec["selector"] == objects["Service", "logs-liftbridge"]["spec"]["selector"]

    (container,) = objects["StatefulSet", "logs-liftbridge"]["spec"]["template"]["spec"]["containers"]
    (listed,) = (entry["value"] for entry in container["env"] if entry["name"].endswith("EXTERNAL_ADDRESSES"))
    addresses = ExternalAddressTable(server_addresses().parse(listed))

    def told(*dialled):
        return addresses.address("logs-liftbridge-1", addresses.place_of(dialled))

    assert told("logs.example", 443) == ("logs.example", 443)
    assert told("localhost", 19292) == ("localhost", 19293)
    assert told("a.example", 1) == (("b.example", 1) if each else None)


def stateful_set(**spec):
    """A StatefulSet of the release that exists already."""
    meta = {"name": "logs-liftbridge", "namespace": "data"}
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": meta, "spec": spec}


def test_an_upgrade_leaves_volumes_as_they_are():
    """Kubernetes refuses the whole upgrade otherwise."""
    volume = {"storageClassName": "fast", "resources": {"requests": {"storage": "20Gi"}}}
    found = stateful_set(volumeClaimTemplates=[{"spec": volume}])
    with kubernetes_api(found) as url:
        options = ("--dry-run=server", "--kube-apiserver", url, "--set", "persistence.size=50Gi")
        objects = objects_in(run("helm", *TEMPLATE, *options))
    (claim,) = next(
        each["spec"]["volumeClaimTemplates"]
        for each in objects
        if each["kind"] == "StatefulSet" and each["metadata"]["name"] == "logs-liftbridge"
    )
    assert claim["spec"] == {"accessModes": ["ReadWriteOnce"], **volume}


@pytest.mark.parametrize(
    ("pods", "values", "refused"),
    [
        ("+++", "replicas=5", False),
        ("-++", "replicas=3", True),
        ("+ +", "replicas=3", True),
        ("-++", "upgradeWhileDown=true", False),
        ("++-", "replicas=3", False),  # a failed rollout, whose pod is replaced first
        ("--+", "replicas=3", False),
        ("+++-+", "replicas=3", False),
    ],
)
def test_an_upgrade_stops_no_healthy_server_while_another_is_down(pods, values, refused):
    done = upgrade(pods, values)
    assert bool(done.returncode) == ("would stop logs-liftbridge-2" in done.stderr) == refused, done.stderr


@pytest.mark.parametrize(
    ("pods", "values", "refused"),
    [
        ("t++", "replicas=3", True),
        ("++t", "replicas=3", True),
        ("t++", "upgradeWhileDown=true", False),
        ("t", "replicas=1", False),
        ("tt+", "replicas=3", False),  # no majority is left to protect
        ("+++t", "replicas=3", False),  # a pod that the upgrade removes anyway
    ],
)
def test_an_upgrade_waits_for_a_terminating_pod(pods, values, refused):
    done = upgrade(pods, values)
    text = f"logs-liftbridge-{pods.index('t')} is terminating"
    assert bool(done.returncode) == (text in done.stderr) == refused, done.stderr


def upgrade(pods, values):
    """Render the chart while each pod is ready (+), terminating but ready (t), not ready (-) or missing."""
    found = stateful_set(replicas=len(pods), volumeClaimTemplates=[{}])
    objects = [found | {"status": {"readyReplicas": pods.count("+") + pods.count("t")}}]
    for number, state in enumerate(pods):
        meta = {"name": f"logs-liftbridge-{number}", "namespace": "data"}
        status = {"conditions": [{"type": "Ready", "status": str(state in "+t")}]}
        if state == "t":
            meta["deletionTimestamp"] = "2026-03-01T12:00:00Z"
        if state != " ":
            objects.append({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "status": status})
    with kubernetes_api(*objects) as url:
        command = [program("helm"), *TEMPLATE, "--dry-run=server", "--kube-apiserver", url, "--set", values]
        return subprocess.run(command, capture_output=True, text=True, check=False)


PLAIN = "replicas=3"
TLS = "tls.existingSecret=certificate"
OWN_TLS = "extraEnv[0].name=LIFTBRIDGE_TLS_CERT,extraEnv[0].value=/certificate"
PLAINTEXT_TOO = f"{TLS},transition.acceptPlaintext=true"
NEW_SECRET = "clusterSecret.existingSecret=new"
BOTH_SECRETS = f"{NEW_SECRET},transition.oldSecret=logs-liftbridge-cluster"


def change(before, after, secure="false", edit=lambda objects: None):
    """Render an upgrade to some values. `before` has those of each running pod, the newest ones last."""
    objects = {}
    for number, values in enumerate(before):
        for each in objects_in(run("helm", *TEMPLATE, "--set", f"secure={secure},{values}")):
            each["metadata"]["namespace"] = "data"
            if each["kind"] in ("StatefulSet", "Secret", "ConfigMap"):
                objects[each["kind"], each["metadata"]["name"]] = each
        objects["Pod", number] = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"logs-liftbridge-{number}", "namespace": "data"},
            "spec": objects["StatefulSet", "logs-liftbridge"]["spec"]["template"]["spec"],
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        }
    edit(objects)
    with kubernetes_api(*objects.values()) as url:
        command = [program("helm"), *TEMPLATE, "--dry-run=server", "--kube-apiserver", url, "--set", after]
        return objects.values(), subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("before", "after", "advice"),
    [
        ([PLAIN], TLS, "--set transition.acceptPlaintext=true"),
        ([PLAIN], "config.tls.cert=c,config.tls.key=k", "--set transition.acceptPlaintext=true"),
        (["replicas=1"], TLS, "--set transition.acceptPlaintext=true"),
        (["replicas=1"], f"{TLS},replicas=1", ""),
        ([PLAIN], f"{TLS},upgradeWhileDown=true", ""),
        ([PLAIN], PLAINTEXT_TOO, ""),
        ([PLAIN], f"{TLS},config.transition.accept.plaintext=true", ""),
        ([OWN_TLS], OWN_TLS, ""),
        ([PLAINTEXT_TOO], TLS, ""),
        ([PLAIN, PLAINTEXT_TOO], TLS, "logs-liftbridge-0 has no TLS yet"),
        ([PLAIN, PLAINTEXT_TOO], PLAIN, ""),
        ([TLS], PLAINTEXT_TOO, ""),
        ([TLS, PLAINTEXT_TOO], PLAIN, "logs-liftbridge-0 requires TLS"),
        ([PLAIN], NEW_SECRET, "--set transition.oldSecret=logs-liftbridge-cluster"),
        ([PLAIN, BOTH_SECRETS], NEW_SECRET, "logs-liftbridge-0 has another cluster secret"),
        ([BOTH_SECRETS], NEW_SECRET, ""),
        ([PLAIN, BOTH_SECRETS], PLAIN, ""),
        ([NEW_SECRET], BOTH_SECRETS, "there is no Secret logs-liftbridge-cluster"),
        ([PLAIN], "transition.oldSecret=logs-liftbridge-cluster", "is the current cluster secret"),
    ],
)
def test_an_upgrade_skips_no_step_of_a_transition(before, after, advice):
    _, done = change(before, after)
    assert bool(done.returncode) == bool(advice) and advice in done.stderr, done.stderr


def test_a_new_cluster_secret_keeps_the_old_one_and_the_password_of_the_nats_routes():
    login = "nats.existingSecret=nats-login"
    before, done = change([login], f"{login},{BOTH_SECRETS}")
    assert secrets_in(objects_in(done.stdout)) == secrets_in(before) and len(secrets_in(before)) == 2, (
        done.stderr
    )


def secrets_in(objects):
    return {each["metadata"]["name"]: each["data"] for each in objects if each["kind"] == "Secret"}


def pod_templates(objects):
    return [each["spec"]["template"] for each in objects if each["kind"] == "StatefulSet"]


@pytest.mark.parametrize(("secure", "count"), [("auto", 7), ("false", 1)])
def test_an_upgrade_changes_neither_the_secrets_nor_the_security_of_a_release(secure, count):
    before, done = change([PLAIN], PLAIN, secure)
    after = objects_in(done.stdout)
    assert secrets_in(after) == secrets_in(before) and len(secrets_in(after)) == count, done.stderr
    assert sorted(map(repr, pod_templates(after))) == sorted(map(repr, pod_templates(before)))


@pytest.mark.parametrize(("before", "after"), [("true", "false"), ("false", "true")])
def test_security_changes_only_with_an_accepted_outage(before, after):
    assert "locks out the clients" in change([PLAIN], f"secure={after}", before)[1].stderr
    assert change([PLAIN], f"secure={after},upgradeWhileDown=true", before)[1].returncode == 0


def test_an_upgrade_renews_a_certificate_that_is_old_or_lacks_a_host():
    def age(objects):
        notes = objects["Secret", "logs-liftbridge-nats-tls"]["metadata"]["annotations"]
        notes["liftbridge/renew-after"] = "2020-01-01"

    before, done = change([PLAIN], "external.address=logs.example:443", "auto", age)
    old, new = secrets_in(before), secrets_in(objects_in(done.stdout))
    assert {name for name in old if old[name] != new[name]} == {
        "logs-liftbridge-tls",
        "logs-liftbridge-nats-tls",
    }
    issued = new["logs-liftbridge-tls"]
    assert issued["ca.crt"] == old["logs-liftbridge-ca"]["ca.crt"]
    certificate = x509.load_pem_x509_certificate(b64decode(issued["tls.crt"]))
    assert (
        x509.DNSName("logs.example")
        in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    )


def test_no_pod_gets_the_key_of_the_ca():
    objects = render({})
    assert ("Secret", "logs-liftbridge-ca") in objects
    assert "logs-liftbridge-ca" not in repr([each for (kind, _), each in objects.items() if kind != "Secret"])


def test_an_upgrade_keeps_the_secret_of_the_cluster():
    data = {"secret": b64encode(b"the text of the secret").decode()}
    meta = {"name": "logs-liftbridge-cluster", "namespace": "data"}
    with kubernetes_api({"apiVersion": "v1", "kind": "Secret", "metadata": meta, "data": data}) as url:
        text = run("helm", *TEMPLATE, "--dry-run=server", "--kube-apiserver", url)
    assert f"secret: {data['secret']}\n" in text


def environment(container, pod, login=None):
    """The environment of a container. `login` has the entries of the secret `nats-login`."""
    found = {"POD_NAME": pod, "LIFTBRIDGE_CLUSTERING_REJOIN": "the id of the pod"}
    found |= {"LIFTBRIDGE_CLUSTERING_ZONE": "", "LIFTBRIDGE_CLUSTERING_MACHINE": "node-7"}
    for each in container["env"]:
        if "value" in each:
            found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], each["value"])
        elif each["name"] not in found:
            secret = each["valueFrom"]["secretKeyRef"]
            known = login if login and secret["name"] == "nats-login" else {}
            found[each["name"]] = known.get(secret["key"], "0123456789abcdef")
    return found


@pytest.mark.parametrize(("spread", "otherwise"), [("soft", "ScheduleAnyway"), ("hard", "DoNotSchedule")])
@pytest.mark.parametrize("name", ["logs-liftbridge", "logs-liftbridge-nats"])
def test_pods_are_spread_over_zones(name, spread, otherwise):
    spec = render({"zones": {"spread": spread}})["StatefulSet", name]["spec"]
    (constraint,) = spec["template"]["spec"]["topologySpreadConstraints"]
    assert (constraint["topologyKey"], constraint["whenUnsatisfiable"]) == (ZONE_LABEL, otherwise)
    assert constraint["labelSelector"] == spec["selector"]


@pytest.mark.parametrize(
    ("labels", "token", "error"),
    [({ZONE_LABEL: "1"}, "right", ""), ({}, "right", "has no label"), ({}, "wrong", "cannot be read")],
)
def test_init_container_passes_on_the_zone_of_its_node(tmp_path, labels, token, error):
    objects = render({"zones": {"readNode": True}})
    pod = objects["StatefulSet", "logs-liftbridge"]["spec"]["template"]["spec"]
    (init,), (server,) = pod["initContainers"], pod["containers"]
    assert "account" not in {each["name"] for each in server["volumeMounts"]}
    source, target, account = (tmp_path / each[1:] for each in init["args"])
    for folder in account, target.parent:
        folder.mkdir(parents=True)
    source.write_text(objects["ConfigMap", "logs-liftbridge"]["data"]["liftbridge.yaml"])
    (account / "token").write_text(token)
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.cert_pem.write_to_path(account / "ca.crt")
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-7", "labels": labels}}
    with kubernetes_api(node, tls=tls, token="right") as url:
        api = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": url.rpartition(":")[2]}
        command = [sys.executable, *init["command"][1:], source, target, account]
        variables = api | {"NODE_NAME": "node-7"}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == bool(error) and error in done.stderr, done.stderr
    if not error:
        variables = {"LIFTBRIDGE_CLUSTERING_ZONE": "", "LIFTBRIDGE_TLS_CLIENT_AUTHZ_ENABLED": "true"}
        config = load(str(tmp_path / server["args"][1][1:]), {}, variables)
        assert (config.clustering.zone, config.cursors.stream_partitions) == ("1", 8)


def test_the_server_accepts_its_configuration(rendered, tmp_path):
    pods = rendered["StatefulSet", "logs-liftbridge"]["spec"]
    (container,) = pods["template"]["spec"]["containers"]
    for folder, file in (("cluster", "secret"), ("nats", "password")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / file).write_text("0123456789abcdef")
    (tmp_path / "old-cluster").mkdir()
    (tmp_path / "old-cluster" / "secret").write_text("the previous cluster secret")
    file = tmp_path / "liftbridge.yaml"
    file.write_text(rendered["ConfigMap", "logs-liftbridge"]["data"]["liftbridge.yaml"])
    variables = {
        name: text.replace("/etc/liftbridge", str(tmp_path))
        for name, text in environment(container, "logs-liftbridge-1").items()
    }
    config = load(str(file), {}, variables)
    assert config.warnings == ()
    assert config.host == "logs-liftbridge-1.logs-liftbridge-servers.data.svc.cluster.local"
    assert config.clustering.server_id == "logs-liftbridge-1"
    assert config.clustering.secret == "0123456789abcdef"
    first = [f"logs-liftbridge-{number}" for number in range(min(3, pods["replicas"]))]
    assert list(config.clustering.raft_bootstrap_peers) == first
    assert not config.nats.embedded and config.nats.servers
    assert ("PodDisruptionBudget", "logs-liftbridge") in rendered


@pytest.mark.parametrize(
    ("limit", "size", "pending"),
    [
        ("1Gi", 1 << 30, 128 << 20),
        ("1.5G", 1_500_000_000, 187_500_000),
        (2_000_000_000, 2_000_000_000, 250_000_000),
        ("16Gi", 16 << 30, 512 << 20),
        (None, None, 512 << 20),
    ],
)
def test_buffers_of_nats_follow_its_memory_limit(limit, size, pending):
    objects = render({"nats": {"resources": limit and {"limits": {"memory": limit}}}})
    text = objects["ConfigMap", "logs-liftbridge-nats"]["data"]["nats-server.conf"]
    assert f"max_pending: {pending}" in text.splitlines()
    pods = objects["StatefulSet", "logs-liftbridge-nats"]["spec"]["template"]["spec"]
    variables = {each["name"]: each.get("value") for each in pods["containers"][0]["env"]}
    assert variables.get("GOMEMLIMIT") == (size and str(size * 4 // 5))


# As a piece of configuration, these are a number, two words, a comment, a variable, the start of a text, ...
PASSWORDS = (
    "73120946285517",
    "correct horse",
    "x7#kd9",
    "$2ab",
    "it's-me",
    "k7;Wq,x",
    "{a}",
    "true",
    "5m",
    "(",
)


@pytest.mark.parametrize("password", PASSWORDS)
def test_nats_reads_each_password_as_it_is(tmp_path, password):
    objects = render(VALUES["NATS with a login"])
    text = objects["ConfigMap", "logs-liftbridge-nats"]["data"]["nats-server.conf"]
    pods = objects["StatefulSet", "logs-liftbridge-nats"]["spec"]["template"]["spec"]
    variables = environment(pods["containers"][0], "nats-0", {"user": "lift", "password": password})
    # Only this machine is to reach it, and the other servers are not there.
    text = re.sub(r"^(http_port|pid_file|port):.*\n", "", text, flags=re.MULTILINE)
    text = text.replace("port: 6222", "listen: 127.0.0.1:-1")
    config = tmp_path / "nats-server.conf"
    config.write_text(f"listen: 127.0.0.1:-1\nports_file_dir: {tmp_path}\n{text}")
    server = subprocess.Popen([find_nats_server(), "-c", config], env=variables, stderr=subprocess.PIPE)
    try:
        until(lambda: [*tmp_path.glob("*.ports")] or server.poll() is not None)
        assert server.poll() is None, server.stderr.read().decode()
        (ports,) = tmp_path.glob("*.ports")
        (url,) = until(lambda: _urls(ports))
        login = tmp_path / "login"
        login.write_text(f"lift:{password}\n")
        command = ["publish", "--nats", url, "--nats-creds", str(login), "subject", "value"]
        done = run_command(*command)
        assert done.status == 0, done.err
        login.write_text(f"lift:{password}x\n")
        assert run_command(*command).status
    finally:
        server.kill()
        server.wait()
        server.stderr.close()


def _urls(ports):
    with contextlib.suppress(ValueError):
        return json.loads(ports.read_text())["nats"]


@pytest.mark.parametrize("nats", [{"existingSecret": "login"}, {"allowAnonymous": True}])
def test_login_for_clients_goes_with_a_decision_about_nats(nats):
    assert render({"secure": False, "config": {"tls.client.authz.enabled": True}, "nats": nats})


def test_settings_may_be_nested():
    def settings(config):
        text = render({"secure": False, "config": config})["ConfigMap", "logs-liftbridge"]["data"][
            "liftbridge.yaml"
        ]
        return yaml.safe_load(text)

    defaults = {"cursors.stream.partitions": 8, "activity.stream.enabled": True}
    assert settings({}) == defaults
    assert settings({"cursors": {"stream": {"partitions": 4}}}) == defaults | {"cursors.stream.partitions": 4}
    assert settings({"Cursors.Stream": {"Partitions": 4}}) == defaults | {"cursors.stream.partitions": 4}
    large = {"streams": {"segment.max": {"bytes": 268435456}, "retention.max.age": "7d"}}
    assert settings(large) == defaults | {
        "streams.segment.max.bytes": 268435456,
        "streams.retention.max.age": "7d",
    }


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"nats": {"enabled": False}}, "name your NATS servers"),
        ({"secure": False, "config": {"tls": {"client.authz.enabled": True}}}, "set nats.existingSecret"),
        ({"clusterSecret": {"existingSecret": "unseen"}}, "Set secure=false for a release from before"),
        ({"secure": True, "clusterSecret": {"existingSecret": "unseen"}}, "also set admin.existingSecret, "),
        ({"secure": False, "admin": {"existingSecret": "mine"}}, "would protect nothing"),
        ({"config": {"tls.client.authz.tokens": "/mine"}}, "admin.existingSecret"),
        ({"replica": 3}, "replica"),
        ({"nats": {"servers": ["a:4222"]}}, "nats"),
        ({"external": {"addresses": ["a:1", "b:1"]}}, "3 servers need as many addresses, and there are 2"),
        ({"external": {"addresses": ["a", "b:1", "c:1"]}}, "external"),
        ({"external": {"address": "logs.example"}}, "external"),
        ({"config": {"a.b": 1, "a": {"b": 2}}}, "the key a.b is given twice"),
    ],
)
def test_wrong_values_are_named(tmp_path, values, said):
    file = tmp_path / "values.yaml"
    file.write_text(yaml.safe_dump(values))
    command = [program("helm"), *TEMPLATE, "--values", file]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert said in done.stderr


def test_the_notes_name_settings_that_the_chart_overrides(tmp_path):
    config = {"data": {"dir": "/data"}, "clustering.raft.bootstrap.seed": False, "logging.format": "json"}
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({"config": config}))
    with kubernetes_api(stateful_set()) as url:
        options = ("--dry-run=client", "--kube-apiserver", url, "--values", tmp_path / "values.yaml")
        notes = run("helm", "install", "logs", CHART, "--disable-openapi-validation", *options)
    assert re.findall(r"WARNING: (\S+) in `config`", notes) == ["data.dir"]


def test_helm_has_nothing_to_criticize():
    assert "0 chart(s) failed" in run("helm", "lint", "--strict", CHART)
