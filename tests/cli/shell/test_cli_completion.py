"""Completion scripts in real shells. zsh and fish are tested if they are installed."""

import os
import pty
import shutil
import subprocess
import sys
import threading

import pytest
from calls import TIMEOUT, create, fresh, until
from cli_support import NOBODY, cli, environment

HAS = {shell: shutil.which(shell) for shell in ("bash", "zsh", "fish")}
needs_zsh = pytest.mark.skipif(not HAS["zsh"], reason="there is no zsh")
needs_fish = pytest.mark.skipif(not HAS["fish"], reason="there is no fish")
PROGRAM = """#!{python}
from liftbridge.cli.main import main
raise SystemExit(main())
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory, shared, stubs):
    """The scripts, `liftbridge` on a path of its own, a context, and a stream."""
    path = tmp_path_factory.mktemp("completion")
    (path / "bin").mkdir()
    program = path / "bin" / "liftbridge"
    program.write_text(PROGRAM.format(python=sys.executable))
    program.chmod(0o755)
    for shell in HAS:
        (path / shell).write_text(cli(None, "completion", shell).out)
    cli(None, "context", "save", "workshop", "--server", shared.address, home=path)
    create(stubs, fresh("greetings"))
    return path


def variables(folder):
    found = environment(folder)
    return found | {"PATH": f"{folder / 'bin'}:{found['PATH']}", "HOME": str(folder), "TERM": "xterm"}


BASH = """source "$1"; COMP_LINE=$2; COMP_POINT=${#2}; COMP_TYPE=9
read -ra registered < <(complete -p liftbridge); "${registered[-2]}" liftbridge
for word in "${COMPREPLY[@]}"; do printf '%s\\n' "$word"; done"""


def bash(folder, line, **more):
    ran = subprocess.run(
        ["bash", "--norc", "-c", BASH, "bash", str(folder / "bash"), f"liftbridge {line}"],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        env=variables(folder) | more,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    return [word.removesuffix(" ") for word in ran.stdout.splitlines()]  # a single word ends with a space


@pytest.mark.direct_only
def test_bash_completes_commands_flags_and_values(folder, shared):
    assert {"stream", "publish", "completion", "log", "dev", "server", "ls"} <= set(bash(folder, ""))
    assert bash(folder, "str") == ["stream"]
    assert bash(folder, "stream re") == ["readers", "resume", "readonly"]
    assert bash(folder, "stream l") == ["list", "ls"]
    assert bash(folder, "stream create x --compression ") == ["none", "lz4", "zstd"]
    assert bash(folder, "stream create --compression=l") == ["lz4"]
    assert bash(folder, "stream create x --syn") == ["--sync-policy"]
    assert bash(folder, "completion ") == ["bash", "zsh", "fish"]
    assert "--nats-servers" in bash(folder, "--")
    assert "--nats-servers" in bash(folder, "server --")
    assert "--last" in bash(folder, "sub --l")
    assert bash(folder, f"publish --tls-ca {folder}/ba") == [f"{folder}/bash"]
    assert bash(folder, "subscribe --context ") == ["workshop"]
    assert bash(folder, "cluster drain ") == [shared.server_id]
    (name,) = bash(folder, "subscribe greet")
    assert bash(folder, "stream info --json greet") == bash(folder, "rm greet") == [name]


def test_bash_completion_quotes_names_with_shell_syntax(folder, tmp_path, monkeypatch):
    """No server of ours accepts such names, so the program is made to list them instead of its streams."""
    monkeypatch.chdir(tmp_path)
    names = sorted(["$(touch ran)", "`touch ran`", "a;touch ran", "it's", "a b"])
    listing = f"\nimport sys\nif sys.argv[1:]: sys.exit(print(*{names!r}, sep='\\n'))\n"
    program = tmp_path / "liftbridge"
    program.write_text(PROGRAM.format(python=sys.executable).replace("\n", listing, 1))
    program.chmod(0o755)
    offered = bash(folder, "subscribe ", PATH=f"{tmp_path}:{os.environ['PATH']}")
    typed = subprocess.check_output(
        ["bash", "--norc", "-c", f"printf '%s\\n' {' '.join(offered)}"], text=True
    )
    assert sorted(typed.splitlines()) == names
    assert os.listdir(tmp_path) == ["liftbridge"]


def test_completion_without_server_has_no_names(folder):
    assert bash(folder, "subscribe ", LIFTBRIDGE_CLIENT_SERVER=NOBODY) == []


@needs_fish
def test_fish_completes_commands_flags_and_values(folder):
    def offered(line):
        ran = subprocess.run(
            ["fish", "--no-config", "-c", f"source {folder / 'fish'}; complete -C '{line}'"],
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            env=variables(folder),
        )
        assert ran.stderr == ""
        return [entry.split("\t")[0] for entry in ran.stdout.splitlines()]

    assert {"stream", "publish", "completion"} <= set(offered("liftbridge "))
    assert sorted(offered("liftbridge stream read")) == ["readers", "readonly"]
    assert sorted(offered("liftbridge stream create --compression ")) == ["lz4", "none", "zstd"]
    assert "--sync-policy" in offered("liftbridge stream create x --sy")
    assert offered("liftbridge subscribe --context ") == ["workshop"]
    assert [name.startswith("greetings") for name in offered("liftbridge subscribe greet")] == [True]


@needs_zsh
def test_zsh_completes_commands_flags_and_values(folder):
    """The test types into an interactive zsh and reads the completed line."""
    parent, child = pty.openpty()
    process = subprocess.Popen(
        ["zsh", "-f", "-i"],
        stdin=child,
        stdout=child,
        stderr=child,
        env=variables(folder),
        start_new_session=True,
    )
    os.close(child)
    shown = bytearray()

    def read():
        try:
            while data := os.read(parent, 65536):
                shown.extend(data)
        except OSError:
            pass

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    try:
        shutil.copy(folder / "zsh", folder / "bin" / "_liftbridge")  # installed as the help says
        setup = f"PS1=; fpath+={folder / 'bin'}; autoload -U compinit; compinit -u -D; echo rea''dy\n"
        os.write(parent, setup.encode())
        until(lambda: b"ready" in shown)
        for typed, whole in (
            ("liftbridge publ\t", "publish"),
            ("liftbridge stream cre\t", "create"),
            ("liftbridge stream create x --compression zs\t", "zstd"),
            ("liftbridge stream create x --sync-p\t", "--sync-policy"),
            ("liftbridge subscribe --context work\t", "workshop"),
            ("liftbridge subscribe greet\t", "greetings"),
        ):
            shown.clear()
            # What it made of the line, printed by the shell: an echo in front of it, as the words are data.
            os.write(parent, f"{typed}".encode())
            until(lambda whole=whole: whole.encode() in shown)
            os.write(parent, b"\x15")
    finally:
        process.kill()
        process.wait()
        os.close(parent)
        reader.join(TIMEOUT)
