"""Debian machines under systemd-nspawn: one that builds the package, and some that boot to install it.

Each has mounts and control groups of its own. Those that boot have no network except for a link between two
of them. All of this needs root.
"""

import contextlib
import os
import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path

from debian_roots import CACHE, CHECKOUT, build_mounts, cached, debian_root, digests, run, source_files
from pods import SECONDS, children
from waiting import until

RELEASE = "bookworm"
SYSTEM_PACKAGES = ("systemd", "systemd-sysv", "dbus", "python3", "procps", "ca-certificates", "curl")
BUILD_PACKAGES = ("debhelper", "build-essential", "python3-venv", "python3-dev", "ca-certificates")
WHEEL_INPUTS = ("src", "setup.py", "pyproject.toml", "MANIFEST.in", "README.md", "LICENSE")
PACKAGE_INPUTS = ("deploy/deb/build", "deploy/deb/debian", "deploy/deb/files", "docs", "CHANGELOG.md")
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}


@contextlib.contextmanager
def _nspawn(root):
    """Yield the start of a command that runs systemd-nspawn without the systemd of the host."""
    name = f"liftbridge-test-{secrets.token_hex(4)}"  # nspawn assumes the same name in all hierarchies
    groups = [parent / name for parent in _own_control_groups()]
    for group in groups:
        group.mkdir()
    enter = 'until [ "$1" = -- ]; do echo $$ >"$1/cgroup.procs"; shift; done; shift'
    try:
        yield [
            *("setpriv", "--pdeathsig", "TERM", "unshare", "--mount"),
            *("sh", "-ec", f'{enter}; mount -t tmpfs none /run; exec "$@"', "sh", *groups, "--"),
            *("systemd-nspawn", "--quiet", f"--directory={root}", "--register=no", "--keep-unit"),
            *("--link-journal=no", "--console=pipe", "--resolv-conf=off"),
        ]
    finally:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)


def _own_control_groups():
    """Return the groups of this process in the hierarchies in which systemd tracks processes."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    hierarchies = (("", ""), ("unified", ""), ("systemd", "name=systemd"))
    groups = [Path("/sys/fs/cgroup", place, own[name][1:]) for place, name in hierarchies if name in own]
    return [group for group in groups if (group / "cgroup.procs").exists()]


# Building


def package_of_checkout():
    """Return the Debian package of the files in the checkout."""

    def build(inputs, script, *binds):
        def create(output):
            with tempfile.TemporaryDirectory() as source:
                for name in inputs:
                    Path(source, name).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(CHECKOUT / name, Path(source, name))
                _build(source, output, script, *binds)

        return create

    inputs = source_files(*WHEEL_INPUTS)
    wheel = cached("wheel", digests(inputs), build(inputs, _BUILD_WHEEL))
    inputs = source_files(*PACKAGE_INPUTS)
    create = build(inputs, "deploy/deb/build /wheel/*.whl", f"--bind-ro={wheel}:/wheel")
    return next(cached("package", (wheel.name, digests(inputs)), create).glob("*.deb"))


_BUILD_WHEEL = "python3 -m venv /tmp/tools && /tmp/tools/bin/pip wheel --no-deps --wheel-dir dist ."


def package_of_commit(commit):
    """Return the Debian package that a commit builds with its own script."""

    def create(output):
        with tempfile.TemporaryDirectory() as source:
            run("git", "-C", CHECKOUT, "archive", "--output", f"{source}/source.tar", commit)
            _build(source, output, "tar -xf source.tar && deploy/deb/build")

    return next(cached(f"package-{commit}", commit, create).glob("*.deb"))


def _build(source, output, script, *binds):
    """Run a script in `source`, whose directory `dist` is `output`."""
    root = debian_root("builder", RELEASE, BUILD_PACKAGES)
    (CACHE / "pip").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as settings, _nspawn(root) as nspawn:
        run(
            *nspawn,
            "--volatile=overlay",
            *(f"--bind-ro={file}:{place}" for place, file in build_mounts(Path(settings)).items()),
            *(f"--setenv={name}" for name in os.environ if name.lower().endswith("_proxy")),
            *(f"--bind={source}:/source", f"--bind={output}:/source/dist", *binds),
            *(f"--bind={CACHE / 'pip'}:/root/.cache/pip", "--chdir=/source", "sh", "-ec", script),
            env=os.environ | {"SYSTEMD_NSPAWN_TMPFS_TMP": "0"},  # its /tmp would be too small
        )


# Running


@contextlib.contextmanager
def booted(name, files):
    """Yield a new `Machine`. `files` has the files of the host that it gets, by their paths in it."""
    template = debian_root("machine", RELEASE, SYSTEM_PACKAGES)
    with tempfile.TemporaryDirectory() as scratch, _nspawn(root := Path(scratch, name)) as nspawn:
        run("cp", "--archive", "--reflink=auto", template, root)
        (root / "etc/hostname").write_text(f"{name}\n")
        binds = [f"--bind-ro={file}:{place}" for place, file in files.items()]
        with (console := Path(scratch, "console")).open("w") as output:
            process = subprocess.Popen(
                [*nspawn, "--boot", "--private-network", *binds],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

        def init():
            return next(filter(_has_booted, children(process.pid)), None)

        try:
            pid = until(init, SECONDS, alive=lambda: process.poll() is None, describe=console.read_text)
            yield Machine(root, pid)
        finally:
            process.terminate()  # an orderly shutdown
            process.wait()


def _has_booted(pid):
    with contextlib.suppress(OSError):
        if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
            state = run("nsenter", "--target", pid, "--all", "systemctl", "is-system-running", check=False)
            return state.stdout.strip() in {"running", "degraded"}
    return False


class Machine:
    """A machine that has booted. `root` is its file system, and `pid` its systemd as the host sees it."""

    def __init__(self, root, pid):
        self.root, self.pid = root, pid

    def run(self, script, *, check=True):
        """Run a shell command as root."""
        return run(
            "nsenter", "--target", self.pid, "--all", "sh", "-ec", script, env=ENVIRONMENT, check=check
        )

    def connect(self, address, other, other_address):
        """Link this machine with another one. The addresses are in one IPv4 network of 24 bits."""
        ends = [("name", "eth0", "netns", machine.pid) for machine in (self, other)]
        run("unshare", "--net", "ip", "link", "add", *ends[0], "type", "veth", "peer", *ends[1])
        for machine, own in ((self, address), (other, other_address)):
            ip = ("nsenter", "--target", machine.pid, "--net", "ip")
            run(*ip, "address", "add", f"{own}/24", "dev", "eth0")
            run(*ip, "link", "set", "eth0", "up")
