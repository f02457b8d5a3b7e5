"""Reads model and policy files strictly: anything that would be ignored or fail later is an error.

A model is an INI file with the sections of Casbin. A policy is a CSV file, also as spreadsheets save it. Each
line is a rule, `p, client, resource, action`, or assigns a role, `g, client, role`. `#` starts a comment.
"""

from __future__ import annotations

import csv
import re
import string
import unicodedata
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from liftbridge.util.limited_files import read_text
from liftbridge.util.printable import stray_character

MAX_FILE_BYTES = 16 << 20
_SECTIONS = {
    "request_definition": "r",
    "policy_definition": "p",
    "role_definition": "g",
    "policy_effect": "e",
    "matchers": "m",
}


class AuthzFileError(Exception):
    """A model or policy file is invalid. The message gives the file, the line and the remedy."""


class PolicyEffect(Enum):
    """The ways in which a Casbin model can combine matching rules into a decision."""

    ALLOW_OVERRIDES = "some(where(p.eft==allow))"
    DENY_OVERRIDES = "!some(where(p.eft==deny))"
    ALLOW_AND_NO_DENY = "some(where(p.eft==allow))&&!some(where(p.eft==deny))"
    FIRST = "priority(p.eft)||deny"


@dataclass(frozen=True)
class CasbinModel:
    """A model file: the fields of requests and rules, the role definitions, the effect and the expression."""

    path: Path
    request: tuple[str, ...]
    rule: tuple[str, ...]
    roles: tuple[str, ...]
    effect: PolicyEffect
    matcher: str
    matcher_line: int


DEFAULT_MODEL = CasbinModel(
    Path("(the default)"),
    request=("sub", "obj", "act"),
    rule=("sub", "obj", "act"),
    roles=(),
    effect=PolicyEffect.ALLOW_OVERRIDES,
    matcher="r.sub == p.sub && r.obj == p.obj && r.act == p.act",
    matcher_line=1,
)
"""The model of a policy file that has none: a rule allows exactly its client, resource and action."""


@dataclass(frozen=True)
class PolicyRules:
    """The rules of a policy file in order, and its (member, role) pairs, with their line numbers."""

    rules: tuple[tuple[int, tuple[str, ...]], ...]
    links: dict[str, list[tuple[int, str, str]]]


def read_model(path: Path) -> CasbinModel:
    """Read a model file. Raises AuthzFileError if it is unreadable, invalid or not supported."""
    definitions = _definitions(path)
    (request_line, request_text), (rule_line, rule_text) = (
        _needed(path, definitions, name) for name in ("r", "p")
    )
    effect_line, effect_text = _needed(path, definitions, "e")
    matcher_line, matcher = _needed(path, definitions, "m")
    request = _fields(path, request_line, request_text)
    if len(request) != 3:
        raise AuthzFileError(
            f"{path} line {request_line}: a request has three fields (client, resource, action), not "
            f"{len(request)}; write r = sub, obj, act"
        )
    rule = _fields(path, rule_line, rule_text)
    try:
        effect = PolicyEffect("".join(effect_text.split()))
    except ValueError:
        known = "; ".join(item.value for item in PolicyEffect)
        raise AuthzFileError(f"{path} line {effect_line}: unknown effect; the effects are: {known}") from None
    roles = tuple(name for name in definitions if name.startswith("g"))
    for name in roles:
        line, text = definitions[name]
        if "".join(text.split()) != "_,_":
            raise AuthzFileError(
                f"{path} line {line}: this server supports no domains in role definitions; write {name} = "
                "_, _"
            )
    return CasbinModel(path, request, rule, roles, effect, matcher, matcher_line)


def _needed(path: Path, definitions: dict[str, tuple[int, str]], name: str) -> tuple[int, str]:
    if name not in definitions:
        section = next(section for section, letter in _SECTIONS.items() if letter == name)
        raise AuthzFileError(f"{path} has no definition of {name}; write one into a section [{section}]")
    return definitions[name]


def _fields(path: Path, line: int, text: str) -> tuple[str, ...]:
    names = tuple(part.strip() for part in text.split(","))
    for name in names:
        if not re.fullmatch(r"[A-Za-z_]\w*", name) or names.count(name) > 1:
            raise AuthzFileError(
                f"{path} line {line}: {name!r} is not a valid name of a field, or occurs twice"
            )
    return names


def _definitions(path: Path) -> dict[str, tuple[int, str]]:
    """Return the definitions in a model file by name, each with its line and text."""
    definitions: dict[str, tuple[int, str]] = {}
    section = ""
    lines = iter(enumerate(_lines(path), 1))
    for number, raw in lines:
        line = unicodedata.normalize("NFC", _without_comment(raw))
        start = number
        while line.endswith("\\"):
            number, raw = next(lines, (number, ""))
            line = f"{line[:-1].rstrip()} {_without_comment(raw)}"
        if not line:
            continue
        if line.startswith("[") and line.endswith("]"):
            section = line[1:-1].strip()
            if section not in _SECTIONS:
                raise AuthzFileError(
                    f"{path} line {start}: unknown section [{section}]; the sections are {_listed()}"
                )
            continue
        name, equals, text = (part.strip() for part in line.partition("="))
        if not equals or not section or not text:
            raise AuthzFileError(
                f"{path} line {start}: this is neither a [section] header nor a name = definition line "
                "inside a section"
            )
        letter = _SECTIONS[section]
        if name != letter and not (letter == "g" and re.fullmatch(r"g[2-9]", name)):
            raise AuthzFileError(
                f"{path} line {start}: the section [{section}] only defines {letter}, not {name}"
            )
        if name in definitions:
            raise AuthzFileError(f"{path} line {start}: {name} is defined a second time")
        definitions[name] = (start, text)
    return definitions


def _listed() -> str:
    return ", ".join(f"[{name}]" for name in _SECTIONS)


def _without_comment(line: str) -> str:
    """Return a line without its comment and surrounding blanks. A # in quotes starts no comment."""
    line = line.strip()
    if line.startswith(";"):
        return ""
    return re.sub(r"""^((?:[^"'#]|"[^"]*"|'[^']*')*)#.*""", r"\1", line).strip()


def read_rules(path: Path, model: CasbinModel) -> PolicyRules:
    """Read a policy file. Raises AuthzFileError if it is unreadable or a line does not fit the model."""
    rules: list[tuple[int, tuple[str, ...]]] = []
    links: dict[str, list[tuple[int, str, str]]] = {name: [] for name in model.roles}
    effect_field = model.rule.index("eft") if "eft" in model.rule else -1
    for number, raw in enumerate(_lines(path), 1):
        where = f"{path} line {number}"
        try:
            kind, *values = _row(raw)
        except csv.Error as error:
            raise AuthzFileError(
                f"{where}: {error}; the format of a rule is `p, client, resource, action`"
            ) from None
        if not kind and not any(values):
            continue
        for value in values:
            if stray := stray_character(value):  # a rule that denies would otherwise match nothing
                raise AuthzFileError(f"{where}: the field {value!r} {stray}; remove it")
        if kind == "p":
            values = _without_empty_end(values, len(model.rule))
            if len(values) != len(model.rule):
                field_names = ", ".join(model.rule)
                raise AuthzFileError(
                    f"{where}: a rule has {len(model.rule)} fields ({field_names}), this one {len(values)}"
                )
            if effect_field >= 0 and values[effect_field] not in ("allow", "deny"):
                raise AuthzFileError(f"{where}: {values[effect_field]!r} is neither allow nor deny")
            rules.append((number, tuple(values)))
        elif kind in links:
            values = _without_empty_end(values, 2)
            if len(values) != 2:
                raise AuthzFileError(
                    f"{where}: a {kind} line needs 2 fields (member, role), not {len(values)}"
                )
            links[kind].append((number, values[0], values[1]))
        else:
            known = ", ".join(["p", *model.roles])
            raise AuthzFileError(
                f"{where}: the line type {kind!r} is not defined by the model {model.path}; use one "
                f"of {known}"
            )
    return PolicyRules(tuple(rules), links)


# The separator is the character after the type of the line. Spreadsheets also write semicolons and tabs.
_SEPARATOR = re.compile(r'\s*"?\w+"?\s*([,;\t])')


def _row(line: str) -> list[str]:
    """Split a line into fields. A comment or blank line yields one empty field.

    Names are normalized to NFC, because macOS writes accents in decomposed form and both forms look the same.
    """
    line = unicodedata.normalize("NFC", line.strip(" "))
    if line.startswith("#") or not line.strip(',;"' + string.whitespace):
        return [""]
    separated = _SEPARATOR.match(line)
    separator = separated[1] if separated else ","
    if separator != "\t":
        line = re.sub(rf'(?<={separator})\s*\t\s*(?=")', "", line)  # `skipinitialspace` skips no tabs
    (row,) = csv.reader([line], delimiter=separator, skipinitialspace=True, strict=True)
    fields = [field.strip() for field in row]
    # A spreadsheet puts quotes around a comment that contains a comma, so check for `#` again.
    return [""] if fields[0].startswith("#") else fields


def _without_empty_end(values: list[str], expected: int) -> list[str]:
    """Strip the empty trailing fields with which spreadsheets pad rows to the same length."""
    while len(values) > expected and not values[-1]:
        values = values[:-1]
    return values


def _lines(path: Path) -> list[str]:
    try:
        return read_text(path, MAX_FILE_BYTES).split("\n")
    except OSError as error:
        raise AuthzFileError(f"cannot read {path}: {error.strerror or error}") from None
