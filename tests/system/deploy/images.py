"""Builds and runs the container image with buildah, which needs neither an engine nor a registry.

The base image is a stand-in: Debian with its own Python, under the name that the Dockerfile uses. The policy
accepts images from the local store only.
"""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import tempfile
from pathlib import Path

from debian_roots import CACHE, CHECKOUT, build_mounts, debian_root, run
from pods import SECONDS
from waiting import until

DOCKERFILE = CHECKOUT / "deploy" / "container" / "Dockerfile"
BASE = re.search(r"^ARG PYTHON=(.*)$", DOCKERFILE.read_text(), re.MULTILINE)[1]
BASE_PACKAGES = ("python3", "python3-venv", "python3-dev", "ca-certificates")
STORE = CACHE / "images"
POLICY = {
    "default": [{"type": "reject"}],
    "transports": {"containers-storage": {"": [{"type": "insecureAcceptAnything"}]}},
}
BUILDAH = ("unshare", "--mount", "buildah", "--root", STORE / "root", "--runroot", STORE / "run")
LOCAL_ONLY = ("--signature-policy", STORE / "policy.json", "--pull-never")
CHROOT = ("--isolation", "chroot", "--network", "host")


def buildah(*arguments, **options):
    return run(*BUILDAH, *arguments, **options).stdout.strip()


def build():
    """Build the image of the checkout, reusing unchanged layers, and return its configuration."""
    STORE.mkdir(parents=True, exist_ok=True)
    (STORE / "policy.json").write_text(json.dumps(POLICY))
    buildah("rm", "--all")  # those of an interrupted run
    if BASE not in buildah("images", "--format", "{{.Name}}:{{.Tag}}").split():
        _create_base()
    with tempfile.TemporaryDirectory() as settings:
        mounts = [f"--volume={file}:{place}:ro" for place, file in build_mounts(Path(settings)).items()]
        options = [*LOCAL_ONLY, *CHROOT, *mounts, "--layers", "--format", "docker", "--file", DOCKERFILE]
        options += ["--ignorefile", f"{DOCKERFILE}.dockerignore"]
        # The name keeps the layers of the first stage from being pruned.
        buildah("build", *options, "--target", "build", "--tag", "liftbridge-build", CHECKOUT)
        buildah("build", *options, "--tag", "liftbridge", CHECKOUT)
    buildah("rmi", "--prune")
    return json.loads(buildah("inspect", "--type", "image", "liftbridge"))["Docker"]["config"]


def _create_base():
    root = debian_root("python", BASE.rpartition("-")[2], BASE_PACKAGES)
    container = buildah("from", *LOCAL_ONLY, "scratch")
    buildah("add", container, root, "/")
    buildah("config", "--env", "PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin", container)
    buildah("commit", *LOCAL_ONLY[:2], "--rm", container, BASE)


@contextlib.contextmanager
def started(image, volumes, *arguments, environment=()):
    """Yield a new `Container` that is healthy, and stop it afterwards.

    Arguments:
        image: the result of `build`.
        volumes: files and directories of the host, by their paths in the container.
        environment: texts such as `NAME=value`.
    """
    with contextlib.ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # A working container of buildah runs one command at a time. Further commands get a second one, which
        # shares the network, the volumes and /dev/shm with that of the server.
        names = [buildah("from", *LOCAL_ONLY, "liftbridge") for _ in range(2)]
        stack.callback(buildah, "rm", *names)
        # Unlike an engine, buildah would put an anonymous volume over the one that is given.
        for name, place in itertools.product(names, image["Volumes"].keys() & volumes.keys()):
            buildah("config", f"--volume={place}-", name)
        (scratch / "shm").mkdir()
        (scratch / "shm").chmod(0o1777)
        options = [
            f"--volume={file}:{place}" for place, file in {"/dev/shm": scratch / "shm", **volumes}.items()
        ]
        options += [f"--env={each}" for each in environment]
        server, command = ([*BUILDAH, "run", *CHROOT, *options, name, "--"] for name in names)
        network = ["unshare", "--net", "sh", "-ec", 'ip link set lo up; echo; exec "$@" >&2', "sh"]
        with (scratch / "log").open("w") as log:
            process = subprocess.Popen(
                [*network, *server, *image["Entrypoint"], *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        stack.enter_context(process).stdout.readline()
        container = Container(image, process, command, scratch / "log")
        stack.callback(container.kill)
        until(container.is_healthy, SECONDS, alive=container.is_running, describe=container.log.read_text)
        yield container
        container.stop()


class Container:
    """A running container. `log` is the file with its output."""

    def __init__(self, image, process, command, log):
        self._image, self._process, self._command, self.log = image, process, command, log

    def run(self, *command, check=True):
        """Run a command, as `docker exec` does."""
        return run("nsenter", "--target", self._process.pid, "--net", *self._command, *command, check=check)

    def is_running(self):
        return self._process.poll() is None

    def is_healthy(self):
        kind, *command = self._image["Healthcheck"]["Test"]
        assert kind == "CMD"
        return self.run(*command, check=False).returncode == 0

    def stop(self):
        """Send the server the stop signal of the image, and check that it exits with status 0."""
        server = next(pid for pid in descendants(self._process.pid) if _name(pid) == "liftbridge")
        os.kill(server, getattr(signal, self._image["StopSignal"]))
        assert self._process.wait() == 0, self.log.read_text()

    def kill(self):
        if self.is_running():
            for pid in [self._process.pid, *descendants(self._process.pid)]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def descendants(pid):
    """Yield the processes below one, parents first. Any thread of buildah may have started a child."""
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in map(int, file.read_text().split()):
                yield child
                yield from descendants(child)


def _name(pid):
    return Path(f"/proc/{pid}/comm").read_text().strip()
