"""Generate the reference of the Python client, the commands, the configuration keys, errors and conditions.

It also copies the examples in Go, Java and TypeScript from their programs into the guides.

Usage: generate.py [--check]. With --check, nothing is written, and the exit status is 1 if a page is stale.

The output must be the same on every supported Python version. Signatures and docstrings are therefore read
from the source text, and commands are described from their parsers' actions instead of argparse's help text.
"""

from __future__ import annotations

import argparse
import ast
import functools
import importlib
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path

from liftbridge.bench import main as bench
from liftbridge.broker.config.reference import documented_keys
from liftbridge.cli import commands, flags
from liftbridge.cli import main as cli
from liftbridge.protocol.conditions import Scope, conditions_of
from liftbridge.protocol.reasons import ERROR_CLASSES, Reason

DOCS = Path(__file__).parent
REFERENCE = DOCS / "reference"
SOURCE = Path(__file__).parents[1] / "src"
NOTICE = "<!-- Generated from the source by docs/generate.py. Do not edit; run `make docs`. -->"


def escape(text: str) -> str:
    """Escape the characters outside code spans that Markdown would treat as markup."""
    parts = text.split("`")
    parts[::2] = (re.sub(r"[\\*]|\b_", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2])
    return "`".join(parts)


def table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Format a Markdown table."""
    head = list(headings)
    lines = ("| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in [head, *rows])
    return "\n".join([next(lines), "|" + "---|" * len(head), *lines])


def with_tables(name: str, tables: dict[str, str]) -> str:
    """Return a handwritten page in which the first table below each of the given headings is replaced."""
    page = (REFERENCE / name).read_text(encoding="utf-8")
    for heading, text in tables.items():
        before, found, after = page.partition(f"\n## {heading}\n")
        old = re.search(r"(?m)(?:^\|.*\n)+", after)
        if not old:
            raise SystemExit(f"{name} needs a heading {heading!r} with a table below it")
        page = f"{before}{found}{after[: old.start()]}{text}\n{after[old.end() :]}"
    return page.rstrip()


# The Python client

CLIENT = "liftbridge.client"
CLIENT_INTRODUCTION = """\
These pages describe every public name. Import it from `liftbridge.client`, unless its page is named after
another module. [The Python client](../guides/python-client.md) explains how to install and connect."""
CLIENT_CLASSES = ("Client", "Publisher", "PublishFuture", "Subscription", "Consumer", "Queue", "Job")
OMITTED = ("advice", "partition_watch")  # attributes with public names that only the client itself uses
INTERNAL_DECORATOR = re.compile(r" *@(?![\w.]*(contextmanager|classmethod|property|fixture))")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
Members = dict[str, tuple[str, ast.stmt, str]]
"""For each name: the module that defines it, its statement, and its docstring."""


@functools.cache
def source_of(module: str) -> str:
    path = SOURCE.joinpath(*module.split("."))
    return (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text(encoding="utf-8")


@functools.cache
def tree_of(module: str) -> ast.Module:
    return ast.parse(source_of(module))


def definitions(module: str, body: list[ast.stmt]) -> Members:
    """Return the names that a module or class body defines. An implementation replaces its overloads."""
    found: Members = {}
    for node, following in pairwise([*body, None]):
        if isinstance(node, (ast.ClassDef, *FUNCTIONS)):
            found[node.name] = (module, node, ast.get_docstring(node) or "")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            doc = ast.get_docstring(ast.Module([following], [])) if following else None
            found[ast.unparse(target)] = (module, node, doc or "")
        elif isinstance(node, ast.If):
            found |= definitions(module, [*node.body, *node.orelse])
    return found


@functools.cache
def resolve(module: str, name: str) -> tuple[str, ast.stmt, str] | None:
    """Find the definition of a name, following imports within the package."""
    if defined := definitions(module, tree_of(module).body).get(name):
        return defined
    for node in ast.walk(tree_of(module)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("liftbridge."):
            for alias in node.names:
                wanted = name if alias.name == "*" else alias.name
                if (alias.asname or wanted) == name and (defined := resolve(node.module, wanted)):
                    return defined
    return None


def members(module: str, node: ast.ClassDef, exported: Iterable[str]) -> Members:
    """Return the members of a class, including those of base classes that have no entry of their own."""
    found = definitions(module, node.body)
    for base in node.bases:
        if isinstance(base, ast.Name) and base.id not in exported and (defined := resolve(module, base.id)):
            inherited = members(defined[0], defined[1], exported)
            found |= {name: member for name, member in inherited.items() if name not in found}
    return found


def declaration(module: str, node: ast.stmt) -> str:
    """Return the source of an assignment, or the signature of a function, without comments."""
    last = node.body[0].lineno - 1 if isinstance(node, FUNCTIONS) else node.end_lineno
    first = min(each.lineno for each in [node, *getattr(node, "decorator_list", ())])
    source = source_of(module).splitlines()[first - 1 : last]
    lines = (re.sub(r"\s+# .*", "", line) for line in source if not INTERNAL_DECORATOR.match(line))
    return textwrap.dedent("\n".join(filter(None, lines))).strip().removesuffix(":")


def markdown(docstring: str) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown paragraphs."""
    for paragraph in filter(None, re.split(r"\n\n+", docstring)):
        title, _, rest = paragraph.partition("\n")
        if title in ("Args:", "Attributes:", "Raises:"):
            entries = (" ".join(entry.split()) for entry in re.split(r"\n(?=\S)", textwrap.dedent(rest)))
            yield f"**{title.replace('Args', 'Arguments')}**"
            yield "\n".join("- " + escape(re.sub(r"^([\w.*, ]+): ", r"`\1`: ", entry)) for entry in entries)
        elif title in ("Returns:", "Yields:"):
            yield f"**{title}** {escape(' '.join(rest.split()))}"
        elif paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield escape(re.sub(r":\n- ", ":\n\n- ", paragraph))


@functools.cache
def client_sections() -> dict[str, tuple[str, str, list[str]]]:
    """Return the title, the module and the names of each page in reference/python."""
    errors = public_names(f"{CLIENT}.errors")
    rest = sorted({*public_names(CLIENT)} - {"connect", *CLIENT_CLASSES, "Cluster", *errors}, key=str.lower)
    of_cluster = [name for name in rest if resolve(CLIENT, name)[0].startswith(f"{CLIENT}._cluster.")]
    return {
        "client": ("The client", CLIENT, ["connect", "Client"]),
        "messaging": ("Publishers, readers and jobs", CLIENT, list(CLIENT_CLASSES[1:])),
        "values": ("Options, values and helpers", CLIENT, [name for name in rest if name not in of_cluster]),
        "exceptions": ("Exceptions", CLIENT, errors),
        "cluster": ("Cluster administration", CLIENT, ["Cluster"]),
        "cluster-values": ("Values of administration", CLIENT, of_cluster),
        "taskiq": (f"{CLIENT}.taskiq", f"{CLIENT}.taskiq", ["LiftbridgeBroker"]),
        "testing": ("liftbridge.testing", "liftbridge.testing", public_names("liftbridge.testing")),
        "tables": ("liftbridge.tables", "liftbridge.tables", ["table", "Table", "TableError"]),
    }


def public_names(module: str) -> list[str]:
    return importlib.import_module(module).__all__


def link(name: str, folder: str) -> str:
    """Return a link to the entry of a name. `folder` is the relative path of reference/python."""
    page = next(page for page, (_, _, names) in client_sections().items() if name in names)
    return f"[`{name}`]({folder}{page}.md#{name.lower()})"


def describe(name: str, defined: tuple[str, ast.stmt, str], exported: list[str], level: int) -> Iterator[str]:
    """Yield the paragraphs for a function, a class with its members, or a type alias."""
    module, node, doc = defined
    yield f"{'#' * level} `{name}`"
    if not isinstance(node, ast.ClassDef):
        yield f"```python\n{declaration(module, node)}\n```"
        yield from markdown(doc)
        return
    if bases := [link(base, folder="") for base in map(ast.unparse, node.bases) if base in exported]:
        yield f"A subclass of {', '.join(bases)}."
    found = {} if name == "Reason" else members(module, node, exported)  # errors.md lists the reasons
    if "__init__" in found and "Args:" in doc:
        constructor = declaration(*found["__init__"][:2]).removesuffix(" -> None")
        yield f"```python\n{constructor}\n```"
    yield from markdown(doc)
    fields, methods = [], []
    for member, (origin, statement, text) in found.items():
        if member.startswith("_") or member in OMITTED or (not text and f"    {member}: " in doc):
            continue
        if not isinstance(statement, FUNCTIONS):
            field = " ".join(declaration(origin, statement).split()).partition(" = field(")[0]
        elif any("property" in ast.unparse(decorator) for decorator in statement.decorator_list):
            field = f"{member}: {declaration(origin, statement).rpartition(' -> ')[2]}"
        else:
            methods += describe(f"{name}.{member}", (origin, statement, text), exported, level + 1)
            continue
        fields.append(f"- `{field}`" + (f": {escape(' '.join(text.split()))}" if text else ""))
    if fields:
        yield "**Fields:**"
        yield "\n".join(fields)
    yield from methods


def sync_page() -> Iterator[str]:
    """Describe the members of the synchronous classes that the async classes lack or document differently."""
    exported = public_names(CLIENT)
    yield from (f"# {CLIENT}.sync", NOTICE)
    yield (
        "This module exports the same names as `liftbridge.client`. Its methods block instead of being "
        "awaited, and `with` and `for` replace `async with` and `async for`. Only the differences follow."
    )
    for name in CLIENT_CLASSES:
        module, node, doc = resolve(f"{CLIENT}.sync", name)
        original = members(*resolve(CLIENT, name)[:2], exported)
        yield f"## `sync.{name}`"
        yield from markdown(doc)
        for member, own in definitions(module, node.body).items():
            if own[2] and not member.startswith("_") and own[2] != original.get(member, ("", "", ""))[2]:
                yield from describe(f"sync.{name}.{member}", own, exported, 3)


def section_page(title: str, module: str, names: list[str]) -> Iterator[str]:
    yield from (f"# {title}", NOTICE)
    for name in names:
        yield from describe(name, resolve(module, name), public_names(CLIENT), 2)


def client_index_page() -> Iterator[str]:
    yield from ("# Python client reference", NOTICE, CLIENT_INTRODUCTION)
    rows = [
        (f"[{title}](python/{page}.md)", ", ".join(link(name, folder="python/") for name in names))
        for page, (title, _, names) in client_sections().items()
    ]
    rows.append((f"[{CLIENT}.sync](python/sync.md)", "the same names, with methods that block"))
    yield table(("page", "names"), rows)


# The commands

COMMANDS_INTRODUCTION = """\
`liftbridge COMMAND --help` prints the same information. [The command line](../guides/command-line.md) covers
output formats and exit statuses, and [Configuration](configuration.md#command-line) lists the server's
flags."""


def argument_rows(parser: argparse.ArgumentParser) -> list[tuple[str, str]]:
    """Return the spelling and the help text of each visible argument."""
    rows = []
    for action in parser._actions:
        if action.help == argparse.SUPPRESS or action.dest == "help" or action.nargs == argparse.PARSER:
            continue
        value = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else action.dest.upper()
        value = action.metavar or value
        if action.option_strings:
            spelling = ", ".join(action.option_strings) + ("" if action.nargs == 0 else f" {value}")
        else:
            spelling = {"?": "[{}]", "*": "[{} ...]", "+": "{} ..."}.get(action.nargs, "{}").format(value)
        # Python 3.10 appends the default to the help of a BooleanOptionalAction.
        text = (action.help or "").removesuffix(" (default: %(default)s)") % vars(action)
        required = "; required" if action.required and action.option_strings else ""
        rows.append((f"`{spelling}`", escape(text) + required))
    return rows


def describe_command(
    parser: argparse.ArgumentParser, summary: str, common: list[tuple[str, str]], level: int
) -> Iterator[str]:
    yield f"{'#' * level} {parser.prog}"
    yield escape(parser.description or f"{summary[:1].upper()}{summary[1:]}.")
    rows = argument_rows(parser)
    connects = set(common) <= set(rows)
    if rows := [row for row in rows if not (connects and row in common)]:
        yield table(("argument", "description"), sorted(rows, key=lambda row: row[0].startswith("`-")))
    if connects:
        yield "Accepts the [common flags](#common-flags)."
    if epilog := (parser.epilog or "").strip():
        yield f"```\n{epilog}\n```" if "\n " in epilog else escape(epilog)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield from describe_command(action.choices[choice.dest], choice.help, common, level + 1)


def bench_section() -> Iterator[str]:
    """Describe the workloads of `liftbridge-bench`, and the flags of the one that sizes a cluster."""
    parser = bench.parser()
    (workloads,) = (each for each in parser._actions if isinstance(each, argparse._SubParsersAction))
    yield from ("## liftbridge-bench", escape(parser.description))
    yield table(
        ("workload", "measures"), ((f"`{each.dest}`", each.help) for each in workloads._choices_actions)
    )
    yield (
        "These are the flags of `mixed`, which "
        "[measures a cluster](../operations/deployment.md#measure-a-cluster):"
    )
    yield table(("flag", "description"), argument_rows(workloads.choices["mixed"]))


def commands_page() -> Iterator[str]:
    parsers = {name: cli._parser(name) for name in commands.COMMANDS}
    summaries = {name: summary for name, (_, summary) in commands.COMMANDS.items()}
    common = [row for row in argument_rows(parsers["top"]) if row in argument_rows(parsers["explain"])]
    aliases = (f"`{alias}` for `{' '.join(words)}`" for alias, words in commands.SHORT_COMMANDS.items())
    yield from ("# Commands", NOTICE, COMMANDS_INTRODUCTION)
    links = ((f"[`{name}`](#liftbridge-{name})", summary) for name, summary in summaries.items())
    yield table(("command", "purpose"), links)
    yield f"Aliases: {', '.join(aliases)}. The actions `list` and `delete` have the aliases `ls` and `rm`."
    yield from ("## Common flags", table(("flag", "description"), common))
    for name, parser in parsers.items():
        yield from describe_command(parser, summaries[name], common, 2)
    yield from bench_section()


# The configuration


def configuration_page() -> Iterator[str]:
    """Replace the tables in the page, whose other text is written by hand."""
    tables = {
        heading: table(("key", "type", "default", "meaning"), ((f"`{key}`", *rest) for key, *rest in keys))
        for heading, keys in documented_keys()
    }
    rows = (
        (f"`{flag.spelled()}`", f"`{flag.key}`" if flag.key else "", escape(flag.help))
        for flag in flags._FLAGS
    )
    tables["Command line"] = table(("flag", "sets", "description"), rows)
    yield with_tables("configuration.md", tables)


# The errors


def errors_page() -> Iterator[str]:
    """Replace the tables in the page. A comment in the class `Reason` names the table of the next members."""
    module, node, _ = resolve("liftbridge.protocol.reasons", "Reason")
    lines = source_of(module).splitlines()
    sections: dict[str, list[tuple[str, str, str, str]]] = {}
    for name, (_, statement, doc) in definitions(module, node.body).items():
        if heading := lines[statement.lineno - 2].partition("    # ")[2]:
            rows = sections[heading] = []
        if name in Reason.__members__:
            error_class = ERROR_CLASSES[name].value
            rows.append((f"`{name}`", f"`{Reason[name].code}`", error_class, " ".join(doc.split())))
    headings = ("reason", "usual code", "class", "meaning and next step")
    yield with_tables("errors.md", {heading: table(headings, rows) for heading, rows in sections.items()})


# The conditions of the status


def conditions_page() -> Iterator[str]:
    """Replace the tables in the page, one for each scope."""
    tables = {}
    for heading, scope, subject in (
        ("Servers", Scope.SERVER, "the server has"),
        ("Partitions", Scope.PARTITION, "the partition has"),
        ("Placement", Scope.PLACEMENT, "the cluster has"),
        ("Work", Scope.WORK, "the queue or group has"),
    ):
        rows = (
            (f"`{label}`", each.severity.name.lower(), escape(each.text), escape(each.remedy))
            for label, each in conditions_of(scope).items()
        )
        tables[heading] = table(("cause", "severity", subject, "remedy"), rows)
    yield with_tables("conditions.md", tables)


# The examples of the guides

# By the name of the language, the tag of its code blocks and its program in examples/.
EXAMPLE_PROGRAMS = {
    "Go": ("go", "go/guides/main.go"),
    "Java": ("java", "java/src/main/java/Guides.java"),
    "TypeScript": ("ts", "typescript/guides.ts"),
}
EXAMPLE_IN_PROGRAM = re.compile(r"(?ms)^\s*// example: (\S+)\n(.*?)^\s*// end$")
EXAMPLE_IN_PAGE = re.compile(r"(?ms)^(<!-- example: (\S+) -->\n).*?^(<!-- end of example -->)$")


def guide_pages() -> dict[Path, str]:
    """Return the guides with the current code of their examples. docs/hooks.py turns the blocks into tabs."""
    blocks: dict[str, str] = {}
    for language, (tag, file) in EXAMPLE_PROGRAMS.items():
        program = (DOCS.parent / "examples" / file).read_text(encoding="utf-8")
        for name, lines in EXAMPLE_IN_PROGRAM.findall(program):
            code = textwrap.dedent(lines).expandtabs(4)
            block = f"<details><summary>{language}</summary>\n\n```{tag}\n{code}```\n\n</details>\n"
            blocks[name] = blocks.get(name, "") + block

    def fill(place: re.Match[str]) -> str:
        if place[2] not in blocks:
            raise SystemExit(f"the example {place[2]} is in no program, or is twice in the guides")
        return place[1] + blocks.pop(place[2]) + place[3]

    guides = sorted(DOCS.glob("guides/*.md"))
    pages = {path: EXAMPLE_IN_PAGE.sub(fill, path.read_text(encoding="utf-8")) for path in guides}
    if blocks:
        raise SystemExit(f"no guide shows these examples: {', '.join(blocks)}")
    return pages


def main() -> int:
    """Write or check the pages, and return the exit status."""
    pages = {
        "python-client": client_index_page(),
        **{f"python/{page}": section_page(*section) for page, section in client_sections().items()},
        "python/sync": sync_page(),
        "commands": commands_page(),
        "configuration": configuration_page(),
        "errors": errors_page(),
        "conditions": conditions_page(),
    }
    texts = {REFERENCE / f"{name}.md": "\n\n".join(paragraphs) + "\n" for name, paragraphs in pages.items()}
    status = 0
    for path, text in (texts | guide_pages()).items():
        if "--check" not in sys.argv:
            path.write_text(text, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != text:
            print(f"docs/{path.relative_to(DOCS)} is stale; run `make docs`", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
