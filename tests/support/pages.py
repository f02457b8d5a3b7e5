"""Runs the commands of a documentation page in a new home directory.

Each block is a script for bash, in which `liftbridge` runs as a fork (`shell_programs.py`).

A block that cannot run has a comment before it that says why: `<!-- not run: REASON -->`.
"""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from calls import TIMEOUT
from harness import start_command
from shell_programs import Invocation, programs

_EXCUSE = re.compile(r"<!-- not run: (.+) -->")
_UP = re.compile(rb"serving clients on|liftbridge is up")
# What runs until Ctrl-C, unless one of these flags gives it an end.
_ENDLESS = ("subscribe", "sub", "events", "top")
_ENDS = {"--count", "-n", "--to", "--until-end", "--reverse", "--source"}


class Block(NamedTuple):
    """A block of code in a page."""

    line: int
    kind: str
    """The language, empty for output and the like."""
    text: str
    excuse: str
    """Why it cannot run; empty if it can."""

    @property
    def script(self) -> str:
        """The commands of a `console` block: what follows `$ `, and the lines that continue it."""
        commands: list[str] = []
        continued = False
        for line in self.text.splitlines():
            if continued:
                commands[-1] += f"\n{line}"
            elif line.startswith("$ "):
                commands.append(line[2:])
            continued = line.endswith("\\")
        # 1 is not a failure of these, but means that there is damage.
        looks = ("liftbridge log verify", "liftbridge log dump", "liftbridge log repair")
        return "\n".join(f"{each} || [ $? = 1 ]" if each.startswith(looks) else each for each in commands)


def blocks(page: Path) -> Iterator[Block]:
    """The blocks of a page, in their order."""
    excuse, kind, begin, text = "", None, 0, [""]
    for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), 1):
        word = line.strip()
        if kind is None and word.startswith("```"):
            kind, begin, text, indent = word[3:], number, [], line.index("`")
        elif kind is not None and word == "```":
            yield Block(begin, kind, "".join(text), excuse)
            excuse, kind = "", None
        elif kind is not None:
            text.append(line[indent:] + "\n")
        elif word:
            found = _EXCUSE.fullmatch(word)
            excuse = found[1] if found else ""


class Reader:
    """Somebody who follows a page, with an empty home directory.

    Args:
        home: an empty directory.
        replaced: what the page says, and what that is here, such as addresses.
        variables: environment variables.
        meanwhile: called again and again while a command waits for something to print.
        prepared: makes the arguments of `liftbridge` from those of the page.
    """

    def __init__(
        self,
        home: Path,
        replaced: Mapping[str, str],
        variables: Mapping[str, str],
        meanwhile: Callable[[], object] = lambda: None,
        prepared: Callable[[list[str]], list[str]] = lambda words: words,
    ) -> None:
        self.folder = home / "work"
        self._replaced = replaced
        self._meanwhile = meanwhile
        self._prepared = prepared
        self.folder.mkdir(parents=True)
        self._environment = {"HOME": str(home), "LANG": "C.UTF-8", **variables}
        self._programs = programs(["liftbridge"], self._command)

    def __enter__(self) -> Reader:
        path = [self._programs.__enter__(), str(Path(sys.executable).parent), os.environ["PATH"]]
        self._environment["PATH"] = os.pathsep.join(path)
        return self

    def __exit__(self, *exception: object) -> None:
        self._programs.__exit__(None, None, None)

    def adapted(self, text: str) -> str:
        """A text of the page with what is different here."""
        for old, new in self._replaced.items():
            text = text.replace(old, new)
        return text

    def run(self, block: Block) -> str:
        """Run the commands of a block; returns what they print. All must succeed."""
        # zsh has the folders of its completions in `fpath`.
        script = f"set -euo pipefail; fpath=(. .)\n{self.adapted(block.script)}"
        done = subprocess.run(
            ["bash", "-c", script],
            cwd=self.folder,
            env=self._environment,
            input="a long password\n",  # if a command asks for one
            capture_output=True,
            text=True,
            timeout=TIMEOUT * 2,
        )
        said = f"{done.stdout}{done.stderr}"
        assert done.returncode == 0, f"line {block.line}: status {done.returncode}\n{script}\n{said}"
        assert "Traceback" not in said, said
        return done.stdout

    def _command(self, invocation: Invocation) -> int:
        words = self._prepared(invocation.words)
        environment, folder = invocation.environment, invocation.folder
        stdin, stdout, stderr = invocation.files
        serves = (
            not words
            or words[0] == "dev"
            or (words[0].startswith("-") and words[0] not in ("--help", "--version"))
        )
        endless = words and words[0] in _ENDLESS and not _ENDS & set(words)
        if not serves and not endless:
            return start_command(words, environment, (stdin, stdout, stderr), Path(folder)).wait(TIMEOUT)
        read, write = os.pipe()
        with open(read, "rb", buffering=0) as output:
            process = start_command(
                words, environment, (stdin, write, write if serves else stderr), Path(folder)
            )
            os.close(write)
            said = b""
            while not (_UP.search(said) if serves else said):
                if not select.select([output], [], [], 0.05)[0]:
                    self._meanwhile()
                elif more := output.read(1 << 16):
                    said += more
                else:
                    break
            process.send_signal(signal.SIGINT)
            os.write(stdout, said)
            while more := output.read(1 << 16):
                os.write(stdout, more)
        return process.wait(TIMEOUT)
