"""liftbridge-client works with its own files and dependencies, also without what Windows lacks.

`make wheel` builds it and installs it beside other packages (.ci/client_wheel.py).
"""

import importlib.util
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import trustme
from harness import Server

ROOT = Path(__file__).parents[3]
BACKEND = runpy.run_path(str(ROOT / "client" / "build_backend.py"))
# What a module imports only when the program has it, or only for type checkers.
OPTIONAL = {
    "grpc_compression.py": {"zstandard"},
    "background.py": {"trio"},
    "spans.py": {"opentelemetry"},
    "taskiq.py": {"taskiq"},
    "_client.py": {"typing_extensions"},
    "client.py": {"typing_extensions"},
    "compiled.py": {"liftbridge.native"},
    "responses.py": {"liftbridge.native"},
    "launcher.py": {"trio"},
    "wakeup.py": {"trio"},
    "__init__.py": {"pytest"},
}

PROGRAM = """
import asyncio, importlib, os, pkgutil, signal, socket, sys, threading, time

for name in "fcntl grp pwd resource termios trio purerpc h2 grpc nats cryptography yaml".split():
    sys.modules[name] = None
for name in ("fork", "register_at_fork", "memfd_create", "O_NOCTTY", "O_CLOEXEC", "O_NONBLOCK", "getuid"):
    vars(os).pop(name, None)
os.supports_dir_fd.clear()  # as on Windows; otherwise shutil.rmtree uses O_NONBLOCK
for name in list(vars(signal)):
    in_windows = name[3:] in ("INT", "TERM", "ABRT", "FPE", "ILL", "SEGV", "_DFL", "_IGN")
    if name.startswith(("SIG", "pthread_", "setitimer", "alarm")) and not in_windows:
        delattr(signal, name)

import liftbridge
from liftbridge.client import sync
assert liftbridge.__file__.startswith(os.getcwd())
for module in pkgutil.walk_packages(liftbridge.__path__, "liftbridge."):
    if not any(word in module.name for word in ("table", "arrow", "taskiq", "spans")):
        importlib.import_module(module.name)

sync.interrupt_on_sigterm()
tls = sync.tls_context(ca="ca.pem", certificate="chain.pem", key="key.pem")
with sync.connect(sys.argv[1], tls=tls) as client:
    client.create_stream("jobs")
    client.publish("jobs", b"one", key=b"ann")
    with client.subscribe("jobs", start="earliest", keys=[b"ann"]) as messages:
        print(next(messages).value)
    with client.consumer("group", streams=["jobs"], start="earliest") as messages:
        print(next(messages).value)
    print(client.cluster.contents()["jobs", 0].stored)

    from liftbridge.client._queues import supervisor
    now = [time.monotonic()]  # only the first delivery advances this clock, so the second cannot time out
    supervisor.monotonic = lambda: now[0]

    def handle(job):
        if job.delivery == 1:
            now[0] = time.monotonic() + 0.5
        while job.delivery == 1:
            time.sleep(0.01)
        print("interrupted once")
        signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    client.work("jobs", handle, group="workers", timeout=0.5, retry_delay=0.01)
    try:
        client.table("jobs")
    except ImportError as error:
        print(error)
"""


def requirements(project):
    listed = re.search(r"(?ms)^dependencies = \[(.*?)^\]", (project / "pyproject.toml").read_text())[1]
    return set(re.findall(r'(?m)^ +"(.+?)",', listed))


def test_client_has_the_version_bounds_of_the_full_package():
    assert requirements(ROOT / "client") <= requirements(ROOT)


@pytest.fixture(scope="module")
def files():
    return BACKEND["source_files"]()


def test_client_imports_only_its_own_files_and_dependencies(files):
    declared = {
        re.match(r"\w+", each)[0].replace("protobuf", "google") for each in requirements(ROOT / "client")
    }
    foreign = {}
    for file in (each for each in files if each.suffix == ".py"):
        for name in BACKEND["imports_of"](file):
            top, *rest = name.split(".")
            if top != "liftbridge":
                needed = top not in declared and top not in sys.stdlib_module_names and top
            else:
                own = not rest or rest[0] in ("client", "testing", "__version__", *BACKEND["SHARED"])
                needed = not own and f"{top}.{rest[0]}"
            if needed:
                foreign.setdefault(file.name, set()).add(needed)
    assert foreign == OPTIONAL


def test_server_imports_only_declared_packages():
    project = (ROOT / "pyproject.toml").read_text()
    declared = re.findall(
        r'"([\w-]+)', project[project.index("\ndependencies") : project.index("[project.scripts]")]
    )
    names = {"PyYAML": "yaml", "protobuf": "google", "nats-py": "nats"}
    known = {names.get(each, each.replace("-", "_")) for each in declared} | sys.stdlib_module_names
    imported = {
        name.split(".")[0] for file in ROOT.glob("src/**/*.py") for name in BACKEND["imports_of"](file)
    }
    assert imported - known == {"liftbridge", "nkeys", "opentelemetry", "typing_extensions"}


def test_editable_client_uses_the_sources_in_place(tmp_path):
    wheel = tmp_path / BACKEND["build_editable"](str(tmp_path))
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index"]
    subprocess.run([*pip, "--target", tmp_path / "site", wheel], check=True)
    assert (tmp_path / "site/liftbridge_client.pth").read_text() == f"{ROOT / 'src'}\n"
    assert not (tmp_path / "site/liftbridge").exists()


def test_fixture_of_the_client_starts_a_program_from_elsewhere(files, tmp_path):
    copy_client(files, tmp_path)
    (tmp_path / "test_it.py").write_text(
        "def test(liftbridge): assert liftbridge.publish('s', b'x')[0].offset == 0"
    )

    def run(**variables):
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "pytest_liftbridge"]
        environment = {"PYTHONPATH": str(tmp_path), "PATH": str(tmp_path), **variables}
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout

    scripts = sysconfig.get_path("scripts")
    assert "1 passed" in run(PATH=scripts)
    assert "1 passed" in run(LIFTBRIDGE_TEST_PROGRAM=f"{scripts}/liftbridge")
    assert "`pipx install .`" in run()


def copy_client(files, tmp_path):
    for file in files:
        target = tmp_path / file.relative_to(ROOT / "src")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, target)
        # The bytecode stays valid, because the copy has the same time. Compiling would take seconds.
        compiled, copy = (Path(importlib.util.cache_from_source(each)) for each in (file, target))
        if compiled.exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(compiled, copy)


def test_client_works_without_the_server_packages_and_without_posix(files, tmp_path):
    copy_client(files, tmp_path)
    authority = trustme.CA()
    pair = authority.create_child_ca().issue_cert("127.0.0.1")
    chain = [each.bytes() for each in pair.cert_chain_pems]
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    pair.private_key_pem.write_to_path(tmp_path / "key.pem")
    (tmp_path / "chain.pem").write_bytes(b"".join(chain))
    config = {
        "cursors.stream.partitions": 1,
        "tls.key": str(tmp_path / "key.pem"),
        "tls.cert": str(tmp_path / "chain.pem"),
        "tls.client.auth.enabled": True,
        "tls.client.auth.ca": str(tmp_path / "ca.pem"),
    }
    with Server(tmp_path / "server", config) as server:
        command = [sys.executable, "-c", PROGRAM, server.address]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    *printed, advice = done.stdout.splitlines()
    assert printed[:4] == ["b'one'", "b'one'", "1", "interrupted once"]
    assert advice.startswith("client.table needs the full package liftbridge")
