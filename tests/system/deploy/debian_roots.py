"""Root file systems of Debian releases, in which the package and the image are built and run.

Roots and build results are kept in `CACHE`, under names that depend on their inputs, so a second run builds
only what has changed. Delete that directory to start afresh. The mirror and the settings of pip and apt are
taken from the host for each run, and are mounted rather than copied.
"""

import ast
import configparser
import hashlib
import os
import platform
import re
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).parents[3]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "liftbridge" / "deploy"
BUILD_TIMEOUT = 3600
HOST_CA = "/etc/host-ca.crt"
PIP_SETTINGS = ("index-url", "extra-index-url", "trusted-host", "proxy", "timeout", "default-timeout")
APT_SETTINGS = re.compile(r"Acquire::(https?::Proxy|Check-Valid-Until|Check-Date)\b")


def run(*command, check=True, **options):
    """Run a command, and return the completed process. A failure shows the end of its output."""
    done = subprocess.run(
        list(map(str, command)),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        **options,
    )
    assert not check or done.returncode == 0, f"{done.args}\n{done.stdout[-6000:]}\n{done.stderr[-6000:]}"
    return done


def cached(name, inputs, create):
    """Return the directory that `create(directory)` fills. It replaces the one for other `inputs`."""
    path = CACHE / name / hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    if not path.exists():
        shutil.rmtree(path.parent, ignore_errors=True)
        partial = path.with_name("partial")
        partial.mkdir(parents=True)
        create(partial)
        partial.rename(path)
    return path


def debian_root(name, release, packages):
    """Return a minimal installation of a release. Callers must not change it."""

    def create(directory):
        options = ["--variant=minbase", f"--include={','.join(packages)}"]
        run("unshare", "--mount", "debootstrap", *options, release, directory, *_mirror(), umask=0o022)
        directory.chmod(0o755)
        for archive in directory.glob("var/cache/apt/archives/*.deb"):
            archive.unlink()

    return cached(name, (release, packages), create)


def _mirror():
    """Return the Debian mirror of the host in a list, which is empty on other distributions."""
    listed = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").stdout
    return listed.split()[:1]


def build_mounts(directory):
    """Return the files that a build needs from the host, by their path in the root. Writes to `directory`."""
    settings = dict(line.split("=", 1) for line in _lines(sys.executable, "-m", "pip", "config", "list"))
    pip = {
        name: ast.literal_eval(settings[key])
        for section in ("global", "install", ":env:")
        for name in (*PIP_SETTINGS, "cert")
        if (key := f"{section}.{name}") in settings
    }
    authorities = pip.get("cert") or ssl.get_default_verify_paths().cafile
    pip_conf = configparser.RawConfigParser()
    pip_conf["global"] = pip | {"cert": HOST_CA}
    with (directory / "pip.conf").open("w") as file:
        pip_conf.write(file)

    apt = filter(APT_SETTINGS.match, _lines("apt-config", "dump"))
    (directory / "apt.conf").write_text("\n".join([*apt, f'Acquire::https::CAInfo "{HOST_CA}";\n']))

    # Optimizing the C cores would take most of the time. The last option wins.
    compiler = directory / "compiler"
    compiler.write_text('#!/bin/sh\nexec /usr/bin/gcc "$@" -O0\n')
    compiler.chmod(0o755)
    return {
        HOST_CA: authorities,
        "/etc/pip.conf": directory / "pip.conf",
        "/etc/apt/apt.conf.d/99host": directory / "apt.conf",
        "/etc/resolv.conf": "/etc/resolv.conf",
        "/etc/hosts": "/etc/hosts",
        f"/usr/local/bin/{platform.machine()}-linux-gnu-gcc": compiler,
    }


def _lines(*command):
    return run(*command).stdout.splitlines()


def source_files(*paths):
    """Return the files of the checkout below `paths`, without those that Git ignores."""
    listed = run("git", "-C", CHECKOUT, "ls-files", "-z", "-co", "--exclude-standard", *paths).stdout
    return sorted(name for name in listed.split("\0") if (CHECKOUT / name).is_file())


def digests(files):
    return [(name, hashlib.sha256((CHECKOUT / name).read_bytes()).hexdigest()) for name in files]
