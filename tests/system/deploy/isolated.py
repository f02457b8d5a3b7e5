"""Becomes a program with the rights and files that a container (`pods.py`) or a service of systemd
(`unit_service.py`) has. It reads a description of them from its input."""

import ctypes
import errno
import json
import os
import platform
import socket
import struct
import subprocess
import sys
from pathlib import Path

READY = ".ready"  # exists when all files are there
OWN_PLACES = ("etc", "tmp", "var", "run", "proc", "dev", "sys")
SYSTEM = ("usr", "bin", "sbin", "lib", "lib64")
NO_NEW_PRIVILEGES = 38
DROP_FROM_BOUNDING_SET = 24
SET_SECCOMP, FILTER = 22, 2
# Numbers of socket, mmap and mprotect.
CALLS = {"x86_64": (41, 9, 10), "aarch64": (198, 222, 226)}
ALLOW, REFUSE = 0x7FFF0000, 0x00050000
WRITE, EXECUTE = 2, 4


def mount(*arguments):
    subprocess.run(["mount", *map(str, arguments)], check=True)


def bind(source, target, *, writable):
    if Path(source).is_dir():
        target.mkdir(parents=True, exist_ok=True)
    else:
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    mount("--rbind", source, target)
    if not writable:
        mount("-o", "remount,bind,ro", target)


def installation():
    """Return the directories of this Python and its packages, wherever they are. None contains another."""
    found = {Path(each) for each in (sys.prefix, sys.base_prefix, *sys.path) if os.path.isdir(each)}
    link = Path(sys.executable)
    while link.is_symlink():
        link = Path(os.path.normpath(link.parent / link.readlink()))
        found.add(link.parent)
    system = {Path("/", name) for name in SYSTEM}
    return [each for each in found - system if (found | system).isdisjoint(each.parents)]


def make_root(plan):
    """Build the file system: the programs of the machine, and the container's own places."""
    root = Path(plan["root"])
    mount("--make-rprivate", "/")
    mount("-t", "tmpfs", "container", root)
    for each in (Path("/", name) for name in SYSTEM):
        if each.is_symlink():
            (root / each.name).symlink_to(each.readlink())
        elif each.is_dir():
            bind(each, root / each.name, writable=False)
    for name in OWN_PLACES:
        (root / name).mkdir(exist_ok=True)
    mount("-t", "proc", "proc", root / "proc")
    for name in ("null", "zero", "random", "urandom"):
        bind(f"/dev/{name}", root / "dev" / name, writable=True)
    for name in plan["system"]:
        if Path("/etc", name).exists():
            bind(f"/etc/{name}", root / "etc" / name, writable=False)
    bind(plan["hosts"], root / "etc" / "hosts", writable=False)
    for each in plan["mounts"]:
        target = root / each["target"].lstrip("/")
        bind(Path(each["source"], each["part"]), target, writable=each["writable"])
        if each["writable"] and plan["user"] is not None:
            os.chown(target, plan["user"], plan["user"])
    # These come last, because a checkout may be below /tmp, which the container replaces. Their parents are
    # new directories, so a private home directory does not hide them from the user of the container.
    for each in installation():
        bind(each, root / each.relative_to("/"), writable=False)
    (root / READY).touch()
    mount("-o", "remount,bind,ro", root)
    os.chroot(root)
    os.chdir("/")


def restrict_calls(libc, families):
    """Refuse sockets of other families, and memory that can be written and executed, as systemd does."""

    def line(code, number, yes=0, no=0):
        return struct.pack("HBBI", code, yes, no, number)

    load, equal, bits, end = 0x20, 0x15, 0x45, 0x06
    first, third = 16, 32  # where the filter finds arguments of the call
    opens, maps, protects = CALLS[platform.machine()]
    known = [line(equal, family, yes=len(families) - place) for place, family in enumerate(families)]
    program = [
        line(load, 0),
        line(equal, opens, no=len(known) + 3),
        line(load, first),
        *known,
        line(end, REFUSE | errno.EAFNOSUPPORT),
        line(end, ALLOW),
        line(equal, maps, no=5),
        line(load, third),
        line(bits, WRITE, no=2),
        line(bits, EXECUTE, no=1),
        line(end, REFUSE | errno.EPERM),
        line(end, ALLOW),
        line(equal, protects, no=3),
        line(load, third),
        line(bits, EXECUTE, no=1),
        line(end, REFUSE | errno.EPERM),
        line(end, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(program))
    described = struct.pack("HxxxxxxP", len(program), ctypes.addressof(code))
    assert libc.prctl(SET_SECCOMP, FILTER, described, 0, 0) == 0, "no filter for system calls"


def give_up_rights(user, families):
    libc = ctypes.CDLL(None, use_errno=True)
    for capability in range(64):
        libc.prctl(DROP_FROM_BOUNDING_SET, capability, 0, 0, 0)
    if user is not None:
        os.setgroups([user])
        os.setresgid(user, user, user)
        os.setresuid(user, user, user)
    assert libc.prctl(NO_NEW_PRIVILEGES, 1, 0, 0, 0) == 0
    if families is not None:
        restrict_calls(libc, families)


def main():
    plan = json.load(sys.stdin)
    socket.sethostname(plan["hostname"])
    make_root(plan)
    os.umask(plan["umask"])
    give_up_rights(plan["user"], plan["families"])
    os.execve(plan["command"][0], plan["command"], plan["environ"])


main()
