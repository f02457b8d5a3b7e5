"""A small Kubernetes for tests of the Helm chart: it runs what the chart renders as processes.

`Kubernetes.apply` does what the controller of StatefulSets and the kubelet do with the objects, as far as
the chart uses them. Each pod has network, mounts and process ids of its own, so its server is process 1.
Containers get the command, environment, files, user and capabilities of the chart, on a root file system that
they cannot write to. A pod that is replaced gets another address and keeps its volume. There are no images:
programs and libraries are those of this machine.

It needs network and mount namespaces, which `in_namespaces` provides, also without root where the system lets
users have them. Then all containers run as the same user.
"""

import base64
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import ssl
import stat
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

import yaml
from kubernetes_api import kubernetes_api
from waiting import until

PROGRAMS = Path(sys.executable).parent
CHART = Path(__file__).parents[3] / "deploy" / "helm" / "liftbridge"
NAMESPACE = "data"
RELEASE = "logs"
VERSION = ("--kube-version", "1.34")
SECONDS = 180  # machines that run many tests are slow
SCENARIO_SECONDS = 1200
# The kubelet waits longer and longer; the first time is what counts here.
RESTART_SECONDS = 1.0
# Of the machine's own /etc, a container gets what programs need to run. It has its own names.
SYSTEM_FILES = ("ld.so.cache", "nsswitch.conf", "passwd", "group", "ssl", "localtime", "alternatives")
INIT = Path(__file__).with_name("isolated.py")


def missing():
    """Why this machine cannot run pods, or ""."""
    for program in ("unshare", "nsenter", "ip", "mount"):
        if shutil.which(program) is None:
            return f"the command {program} is not installed"
    # Some systems give users namespaces in which they may do nothing.
    needed = "mount -t tmpfs none /tmp && ip link add name cni0 type bridge"
    done = subprocess.run(
        [*_unshare(), "sh", "-ec", needed],
        capture_output=True,
        text=True,
        check=False,
    )
    return "" if done.returncode == 0 else f"no namespaces for this user: {done.stderr.strip()}"


def _unshare():
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return ["unshare", *user, "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


def in_namespaces(*arguments):
    """Run a program with Python in namespaces of its own. All that it starts ends with it."""
    environ = {name: text for name, text in os.environ.items() if not name.startswith("LIFTBRIDGE_")}
    return subprocess.run(
        [*_unshare(), sys.executable, *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
        timeout=SCENARIO_SECONDS,
        env=environ | {"PYTHONPATH": str(Path(__file__).parents[2] / "support")},  # the helpers of all tests
        umask=0o022,  # other users read the files that it writes
    )


def ip(*arguments):
    subprocess.run(["ip", *map(str, arguments)], check=True, capture_output=True, text=True)


class Kubernetes:
    """The node on which pods run, with a bridge between them. `families` are those of the network: 4, 6."""

    def __init__(self, directory, families=(4,)):
        self.directory = Path(directory)
        self.families = families
        self.objects = {}
        self.pods = {}
        self.volumes = {}
        self.secrets = {}
        self._numbers = itertools.count(10)
        self._hosts = self.directory / "hosts"
        self._hosts.write_text("")
        ip("link", "set", "lo", "up")
        ip("link", "add", "cni0", "type", "bridge")
        ip("link", "set", "cni0", "up")
        for address in self.addresses(1):
            ip("addr", "add", address, "dev", "cni0", *(["nodad"] if ":" in address else []))

    def addresses(self, number):
        """The addresses of a number, with the length of the network."""
        found = {4: f"10.244.0.{number}/24", 6: f"fd00:244::{number:x}/64"}
        return [found[family] for family in self.families]

    # What helm does

    def install(self, values):
        """`helm upgrade --install`, without waiting. `lookup` finds the secrets and ConfigMaps that exist."""
        file = self.directory / "values.yaml"
        file.write_text(yaml.safe_dump(values))
        helm = shutil.which("helm", path=f"{PROGRAMS}:{os.environ['PATH']}")
        known = (each for (kind, _), each in self.objects.items() if kind in ("Secret", "ConfigMap"))
        with kubernetes_api(*known) as url:
            command = [helm, "template", RELEASE, CHART, "--namespace", NAMESPACE, *VERSION, "--values", file]
            command += ["--dry-run=server", "--kube-apiserver", url]
            text = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
        for each in filter(None, yaml.safe_load_all(text)):
            kind, name = each["kind"], each["metadata"]["name"]
            each["metadata"]["namespace"] = NAMESPACE
            self.objects[kind, name] = each
            if kind == "Secret":
                if name not in self.secrets:
                    self.secrets[name] = Volume(self.directory / "secrets" / name)
                self.secrets[name].write({key: base64.b64decode(text) for key, text in each["data"].items()})
        self.apply()

    # What the controller does

    def sets(self):
        return {name: each for (kind, name), each in self.objects.items() if kind == "StatefulSet"}

    def apply(self):
        """Add and remove pods, all at once, then replace those with another template, one after the other."""
        doomed = []
        for name, each in self.sets().items():
            wanted = each["spec"]["replicas"]
            doomed += [pod for pod in self.pods.values() if pod.set == name and pod.number >= wanted]
        self.delete(*doomed)
        for name, each in self.sets().items():
            for number in range(each["spec"]["replicas"]):
                if f"{name}-{number}" not in self.pods:
                    self.start(name, number)
        for name, each in self.sets().items():
            for pod in sorted(self.pods.values(), key=lambda pod: -pod.number):
                if pod.set == name and pod.template != each["spec"]["template"]:
                    self.wait_ready(name)
                    self.delete(pod)
                    self.start(name, pod.number)
        self.wait_ready()

    def start(self, name, number):
        """Start a pod of a StatefulSet, with its old volume if it had one."""
        pod = Pod(self, name, number, next(self._numbers))
        self.pods[pod.name] = pod
        self._name_pods()
        pod.start()
        return pod

    def delete(self, *pods):
        """Stop pods at the same time, as the kubelet does it."""
        for pod in pods:
            pod.terminating = True
        self._name_pods()
        threads = [threading.Thread(target=pod.stop) for pod in pods]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for pod in pods:
            del self.pods[pod.name]
        self._name_pods()

    def wait_ready(self, name=None):
        """Wait until all pods are ready, or those of one set."""
        chosen = [pod for pod in self.pods.values() if name in {None, pod.set}]
        until(
            lambda: all(pod.ready() for pod in chosen), SECONDS, describe=lambda: "\n".join(map(str, chosen))
        )

    def _name_pods(self):
        """Write what the DNS server of Kubernetes knows. The service of clients omits pods that stop."""
        lines = ["127.0.0.1 localhost", "::1 localhost"]
        for pod in self.pods.values():
            service = self.objects["StatefulSet", pod.set]["spec"]["serviceName"]
            for address in pod.addresses:
                names = f"{pod.name}.{service}.{NAMESPACE}.svc.cluster.local"
                if not pod.terminating:
                    names += f" {pod.set}.{NAMESPACE}.svc {pod.set}.{NAMESPACE}.svc.cluster.local"
                lines.append(f"{address} {names}")
        self._hosts.write_text("\n".join([*lines, ""]))

    def kill(self):
        for pod in self.pods.values():
            pod.ended.set()
            if pod.process.poll() is None:
                os.kill(pod.main, signal.SIGKILL)
        for pod in self.pods.values():
            pod.process.wait()

    # What users do

    def start_client(self, name):
        """A pod `client-0` with what the pods of a StatefulSet have, for commands only."""
        model = self.objects["StatefulSet", name]
        template = json.loads(json.dumps(model["spec"]["template"]))
        (container,) = template["spec"]["containers"]
        container["command"], container["args"] = ["sleep"], ["infinity"]
        del container["readinessProbe"], container["lifecycle"]
        for each in container["env"]:
            if each["name"] == "LIFTBRIDGE_CLIENT_SERVER":
                each["value"] = f"{name}.{NAMESPACE}.svc:9292"
        self.objects["StatefulSet", "client"] = {
            "spec": {"replicas": 1, "template": template, "serviceName": "client"}
        }
        return self.start("client", 0)

    def exec(self, pod, *command, status=0):
        """`kubectl exec`: run a command in a pod and return its output."""
        done = self.pods[pod].run(command)
        assert status is None or done.returncode == status, (
            f"{command}: {done.stdout}{done.stderr}\n{self.pods[pod]}"
        )
        return done.stdout + done.stderr


class Volume:
    """A mounted secret or ConfigMap. Its files are links into a folder that is exchanged as a whole."""

    def __init__(self, path):
        self.path = path
        self._count = 0
        path.mkdir(parents=True)

    def write(self, files):
        """Replace the files, as the kubelet does it: by renaming a symbolic link."""
        self._count += 1
        data = self.path / f"..{self._count}"
        data.mkdir()
        for name, content in files.items():
            (data / name).write_bytes(content)
            (data / name).chmod(0o440 if name == "token" else 0o444)  # commands refuse a public token
        new = self.path / "..data_tmp"
        new.symlink_to(data.name)
        new.rename(self.path / "..data")
        for name in files:
            if not (self.path / name).is_symlink():
                (self.path / name).symlink_to(f"..data/{name}")


class Pod:
    """A pod of a StatefulSet with its only container."""

    def __init__(self, cluster, name, number, address):
        self.cluster = cluster
        self.set, self.number, self.name = name, number, f"{name}-{number}"
        self.template = cluster.objects["StatefulSet", name]["spec"]["template"]
        self.spec = self.template["spec"]
        (self.container,) = self.spec["containers"]
        self.networks = cluster.addresses(address)
        self.addresses = [each.partition("/")[0] for each in self.networks]
        self.directory = cluster.directory / f"{self.name}.{address}"
        self.log = cluster.directory / f"{self.name}.log"
        self.restarts = 0
        self.terminating = False
        self.process = None
        self.ended = threading.Event()

    def __str__(self):
        return f"--- {self.name} {self.addresses} restarts={self.restarts}\n{self.log.read_text()[-3000:]}"

    # What the kubelet does

    def start(self):
        for each in self._volumes():
            Path(each["source"]).mkdir(parents=True, exist_ok=True)
        self._run()
        self.keeper = threading.Thread(target=self._keep, daemon=True)
        self.keeper.start()

    def _run(self):
        plan = {
            "root": str(self.directory / "root"),
            "mounts": list(self._volumes()),
            "hosts": str(self.cluster.directory / "hosts"),
            "hostname": self.name,
            "system": SYSTEM_FILES,
            "umask": 0o022,
            "families": None,
            "user": other_user(self.spec["securityContext"]["runAsUser"]),
            "command": self.command(),
            "environ": self.environ(),
        }
        Path(plan["root"]).mkdir(parents=True, exist_ok=True)
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [
                    "unshare",
                    "--net",
                    "--mount",
                    "--pid",
                    "--uts",
                    "--fork",
                    "--kill-child",
                    sys.executable,
                    INIT,
                ],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        self.main = int(self._until(lambda: children(self.process.pid))[0])
        own = os.readlink("/proc/self/ns/net")
        self._until(lambda: os.readlink(f"/proc/{self.main}/ns/net") != own)
        outside = f"veth{self.directory.name.rpartition('.')[2]}"
        with contextlib.suppress(subprocess.CalledProcessError):
            ip("link", "delete", outside)
        ip("link", "add", outside, "type", "veth", "peer", "name", "eth0", "netns", self.main)
        ip("link", "set", outside, "master", "cni0", "up")
        inside = ["nsenter", "--target", str(self.main), "--net", "ip"]
        lines = [["link", "set", "lo", "up"], ["link", "set", "eth0", "up"]]
        lines += [["addr", "add", a, "dev", "eth0", *(["nodad"] if ":" in a else [])] for a in self.networks]
        for line in lines:
            subprocess.run([*inside, *line], check=True, capture_output=True)
        self.process.stdin.write(json.dumps(plan).encode())
        self.process.stdin.close()
        ready = Path(f"/proc/{self.main}/root/.ready")
        self._until(ready.exists)

    def _until(self, condition):
        """Wait for a step of the container's start, unless it exits first."""
        return until(condition, SECONDS, alive=lambda: self.process.poll() is None, describe=self.__str__)

    def _keep(self):
        """Start the container again when it ends, and when it is not alive."""
        while not self.ended.is_set():
            if self.process.poll() is not None:
                if self.ended.wait(RESTART_SECONDS):
                    return
                self.restarts += 1
                self._run()
            self.ended.wait(0.1)

    def stop(self):
        """The command of preStop, SIGTERM, and SIGKILL after the grace period."""
        self.ended.set()
        self.keeper.join()
        end = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        hook = self.container.get("lifecycle", {}).get("preStop")
        if hook is not None and self.process.poll() is None:
            self.run(hook["exec"]["command"])
        if self.process.poll() is None:
            os.kill(self.main, signal.SIGTERM)
        try:
            self.process.wait(max(1, end - time.monotonic()))
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self} was killed after its grace period") from None
        finally:
            self.process.kill()

    def ready(self):
        probed = "readinessProbe" in self.container
        return self.process.poll() is None and (not probed or self.probe("readinessProbe"))

    def alive(self):
        return self.probe("livenessProbe")

    def probe(self, kind):
        """Ask as the kubelet does, at the first address of the pod."""
        if "exec" in self.container[kind]:
            return self.run(self.container[kind]["exec"]["command"]).returncode == 0
        probe = self.container[kind]["httpGet"]
        ports = {each["name"]: each["containerPort"] for each in self.container["ports"]}
        host = f"[{self.addresses[0]}]" if ":" in self.addresses[0] else self.addresses[0]
        url = f"{probe.get('scheme', 'HTTP').lower()}://{host}:{ports[probe['port']]}{probe['path']}"
        try:
            urllib.request.urlopen(url, timeout=5, context=ssl._create_unverified_context()).close()
        except (OSError, urllib.error.URLError):
            return False
        return True

    def run(self, command):
        """Run a command in the container."""
        inside = ["nsenter", "--target", str(self.main), "--net", "--mount", "--pid", "--root", "--wdns=/"]
        return subprocess.run(
            [*inside, *map(str, command)],
            env=self.environ(),
            capture_output=True,
            text=True,
            check=False,
            timeout=SECONDS,
        )

    def command(self):
        """The command of the container; the image of liftbridge has one itself."""
        found = [*self.container.get("command", ["liftbridge"]), *self.container.get("args", [])]
        return [shutil.which(found[0], path=f"{PROGRAMS}:{os.environ['PATH']}"), *found[1:]]

    def environ(self):
        """The environment, with secrets and references to other variables."""
        found = {"PATH": f"{PROGRAMS}:/usr/bin:/bin", "HOME": "/"}
        for each in self.container["env"]:
            origin = each.get("valueFrom", {})
            if "fieldRef" in origin:
                own = {"metadata.name": self.name, "metadata.uid": self.directory.name}
                own["spec.nodeName"] = f"node-{self.number}"
                own["metadata.labels['topology.kubernetes.io/zone']"] = f"zone-{self.number % 3}"
                found[each["name"]] = own[origin["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in origin:
                secret = self.cluster.secrets[origin["secretKeyRef"]["name"]].path
                found[each["name"]] = (secret / origin["secretKeyRef"]["key"]).read_text()
            else:
                found[each["name"]] = re.sub(
                    r"\$\((\w+)\)", lambda name: found.get(name[1], name[0]), each["value"]
                )
        return found

    def _volumes(self):
        """What is mounted, and where."""
        volumes = {each["name"]: each for each in self.spec["volumes"]}
        for each in self.container["volumeMounts"]:
            volume = volumes.get(each["name"], {})
            if "secret" in volume:
                source = self.cluster.secrets[volume["secret"]["secretName"]].path
            elif "configMap" in volume:
                source = self.directory / each["name"]
                data = self.cluster.objects["ConfigMap", volume["configMap"]["name"]]["data"]
                if not source.exists():
                    Volume(source).write({name: text.encode() for name, text in data.items()})
            elif "emptyDir" in volume:
                source = self.directory / each["name"]
            else:
                source = self.cluster.directory / "volumes" / self.name / each["name"]
            yield {
                "source": str(source),
                "part": each.get("subPath", ""),
                "target": each["mountPath"],
                "writable": not each.get("readOnly", False),
            }


def children(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return []


def other_user(number):
    """Return the user id for a container, or None where root of this namespace is the only user.

    A checkout that was made with a private umask can be run by its owner only.
    """
    _, _, count = Path("/proc/self/uid_map").read_text().split()[:3]
    if int(count) <= number:
        return None
    files = [each.stat() for each in (PROGRAMS, INIT)]
    return next((each.st_uid for each in files if not each.st_mode & stat.S_IROTH), number)
