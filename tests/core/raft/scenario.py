"""Runs scenarios: text files of commands, each followed by `----` and its effects.

`python tests/core/raft/scenario.py` shows where the effects differ from those in the files, and `--rewrite`
writes them into the files. Read the difference before you commit it. After each command the cluster is
checked against the properties of Raft (`raft_nodes.py`), so no file can declare a violation right.

    stored N TERM...                     before `nodes`: terms of the entries on a disk, from index 2 on
    nodes 1 2 3 [learning 4] [new 5]     a cluster, and nodes that belong to none
    disks by hand / disks at once        whether writes wait for `persist`
    campaign N / tick N COUNT            start an election, or let time pass
    propose N WORD...                    append commands to the leader's log
    deliver [N>M] [COUNT]                deliver the oldest messages, of all links or one
    again N>M                            put a copy of the newest message behind all others
    last N>M                             deliver the newest message before the others
    lose [N>M]                           drop messages
    stabilize                            deliver all messages and those that they cause, without showing them
    persist N [COUNT]                    finish writes
    crash N / start N / cut N M / isolate N / heal
    forget N INDEX                       remove entries from an index on from the disk of a crashed node
    compact N                            take a snapshot
    add N NODE / promote N NODE / demote N NODE / remove N NODE / transfer N NODE / read N WORD
    status [N...] / log N / applied N

Entries are written index/term. Messages begin with their link and term:

    1>2 t3 append after 4/2 [5/3] commit 4    node 1 sends 5/3, which follows 4/2; its commit index is 4
    2>1 t3 has 5                              the disk of node 2 has the leader's entries up to 5
    2>1 t3 differs at 4, hint 2/1 last 3      node 2 lacks 4/2; its last entry is 3/1, and term 1
                                              begins at index 2
"""

from __future__ import annotations

import argparse
import sys
from difflib import unified_diff
from pathlib import Path

from raft_nodes import Cluster, describe, status

from liftbridge.core.raft import EntryKind, RaftLogEntry

FOLDER = Path(__file__).parent / "scenarios"


class Scenario:
    """The commands of a file."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self._stored: dict[int, list[int]] = {}

    def run(self, line: str) -> str:
        """Run a command; what happened, a line each."""
        name, *words = line.split()
        method = getattr(self, f"do_{name}")
        self.cluster.trace.clear()
        said = method(*words)
        lines = [*self.cluster.trace, *([] if said is None else said)]
        return "\n".join(lines) or "nothing"

    def do_stored(self, node: str, *terms: str) -> None:
        self._stored[int(node)] = [int(term) for term in terms]

    def do_nodes(self, *words: str) -> None:
        groups: dict[str, list[int]] = {"": [], "learning": [], "new": []}
        group = ""
        for word in words:
            if word in groups:
                group = word
            else:
                groups[group].append(int(word))
        self.cluster.begin(groups[""], groups["learning"], groups["new"], self._stored)

    def do_disks(self, *words: str) -> None:
        assert words in (("by", "hand"), ("at", "once"))
        self.cluster.manual = words == ("by", "hand")

    def do_campaign(self, node: str) -> None:
        self.cluster.nodes[int(node)].core.campaign()
        self.cluster.after(int(node))

    def do_tick(self, node: str, count: str = "1") -> None:
        self.cluster.tick(int(node), int(count))

    def do_propose(self, node: str, *words: str) -> list[str] | None:
        first = self.cluster.nodes[int(node)].core.propose(word.encode() for word in words)
        self.cluster.after(int(node))
        return ["refused"] if first is None else None

    def do_deliver(self, *words: str) -> None:
        for _ in range(int(words[-1]) if words and words[-1].isdigit() else len(self.cluster.messages)):
            found = self._found(words)
            if not found:
                return
            self.cluster.deliver(found[0])

    def do_again(self, way: str) -> list[str]:
        message = self.cluster.messages[self._found((way,))[-1]]
        self.cluster.messages.append(message)
        return [describe(message)]

    def do_last(self, way: str) -> None:
        self.cluster.deliver(self._found((way,))[-1])

    def do_lose(self, *words: str) -> list[str]:
        found = self._found(words)
        return [describe(self.cluster.messages.pop(index)) for index in reversed(found)][::-1]

    def do_stabilize(self) -> None:
        self.cluster.stabilize()
        self.cluster.trace = [line for line in self.cluster.trace if ">" not in line]

    def do_persist(self, node: str, count: str | None = None) -> None:
        self.cluster.persist(int(node), None if count is None else int(count))

    def do_crash(self, node: str) -> None:
        self.cluster.crash(int(node))

    def do_start(self, node: str) -> None:
        self.cluster.start(int(node))

    def do_forget(self, node: str, index: str) -> None:
        disk = self.cluster.down[int(node)]
        disk.entries = [entry for entry in disk.entries if entry.index < int(index)]

    def do_cut(self, one: str, other: str) -> None:
        self.cluster.cut |= {(int(one), int(other)), (int(other), int(one))}

    def do_isolate(self, node: str) -> None:
        for other in [*self.cluster.nodes, *self.cluster.down]:
            self.do_cut(node, str(other))

    def do_heal(self) -> None:
        self.cluster.cut.clear()

    def do_compact(self, node: str) -> None:
        self.cluster.compact(int(node))

    def do_add(self, node: str, other: str) -> list[str] | None:
        return self._changed(node, self.cluster.nodes[int(node)].core.add_learner(int(other)))

    def do_promote(self, node: str, other: str) -> list[str] | None:
        return self._changed(node, self.cluster.nodes[int(node)].core.promote(int(other)))

    def do_demote(self, node: str, other: str) -> list[str] | None:
        return self._changed(node, self.cluster.nodes[int(node)].core.demote(int(other)))

    def do_remove(self, node: str, other: str) -> list[str] | None:
        return self._changed(node, self.cluster.nodes[int(node)].core.remove(int(other)))

    def do_transfer(self, node: str, other: str) -> list[str] | None:
        begun = self.cluster.nodes[int(node)].core.transfer(int(other))
        self.cluster.after(int(node))
        return None if begun else ["refused"]

    def do_read(self, node: str, word: str) -> list[str] | None:
        begun = self.cluster.nodes[int(node)].core.read_index(word)
        self.cluster.after(int(node))
        return None if begun else ["refused"]

    def do_status(self, *names: str) -> list[str]:
        chosen = [int(name) for name in names] or sorted(self.cluster.nodes)
        return [status(self.cluster.nodes[name]) for name in chosen]

    def do_log(self, node: str) -> list[str]:
        log = self.cluster.nodes[int(node)].core.log
        entries = log.after(log.base_index)
        return [" ".join(f"{entry.index}/{entry.term}:{_content(entry)}" for entry in entries)]

    def do_applied(self, node: str) -> list[str]:
        return [" ".join(self.cluster.nodes[int(node)].applied)]

    def _changed(self, node: str, result: object) -> list[str] | None:
        self.cluster.after(int(node))
        return None if isinstance(result, int) else [f"refused: {result.value}"]  # type: ignore[attr-defined]

    def _found(self, words: tuple[str, ...]) -> list[int]:
        way = words[0].split(">") if words and ">" in words[0] else None
        return [
            index
            for index, message in enumerate(self.cluster.messages)
            if way is None or [str(message.source), str(message.target)] == way
        ]


def _content(entry: RaftLogEntry) -> str:
    return entry.data.decode() if entry.kind is EntryKind.COMMAND else entry.kind.name.lower()


def run(text: str) -> str:
    """The same text with what happens now."""
    scenario = Scenario()
    blocks = []
    for block in text.strip().split("\n\n"):
        comments = [line for line in block.split("\n") if line.startswith("#")]
        rest = [line for line in block.split("\n") if not line.startswith("#")]
        commands = rest[: rest.index("----")] if "----" in rest else rest
        outputs = [scenario.run(command) for command in commands if command]
        said = "\n".join(output for output in outputs if output != "nothing")
        lines = [*comments, *commands]
        if commands:
            lines += ["----", *([said] if said else [])]
        blocks.append("\n".join(lines))
    return "\n\n".join(blocks) + "\n"


def main() -> int:
    """Run files, all of them when none is named. Returns how many go otherwise than they say."""
    parser = argparse.ArgumentParser(description="Run scenarios of the consensus.")
    parser.add_argument("--rewrite", action="store_true", help="write what happens into the files")
    parser.add_argument("files", nargs="*", type=Path)
    arguments = parser.parse_args()
    differing = 0
    for path in arguments.files or sorted(FOLDER.glob("*.txt")):
        text = path.read_text()
        now = run(text)
        differing += now != text
        if arguments.rewrite:
            path.write_text(now)
        sys.stdout.writelines(unified_diff(text.splitlines(True), now.splitlines(True), path.name, "now"))
    return 0 if arguments.rewrite else differing


if __name__ == "__main__":
    sys.exit(main())
