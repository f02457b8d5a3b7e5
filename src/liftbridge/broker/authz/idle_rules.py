"""Finds the lines of a policy that can never apply, such as a rule with an action that does not exist.

Such a line is a mistake, and the most dangerous one is a rule that should deny something. A line is called
idle if, under the Casbin model, it is the reason for no match with a request that clients can make.

Invariant: a line that is the reason for some decision is never reported.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from functools import lru_cache

from liftbridge.broker.authz.files import CasbinModel, PolicyEffect, PolicyRules
from liftbridge.broker.authz.matcher import CompiledPolicyMatcher
from liftbridge.broker.authz.partial import ANYTHING, UnknownFieldPlaceholder
from liftbridge.broker.authz.rpcs import ACTIONS, RPCS, RequiredPermission
from liftbridge.core.metadata.validation import is_stream_name
from liftbridge.util.printable import printable

_SOMETHING = UnknownFieldPlaceholder(bool)
_STREAM = UnknownFieldPlaceholder(is_stream_name)
_IGNORED = {PolicyEffect.ALLOW_OVERRIDES: "deny", PolicyEffect.DENY_OVERRIDES: "allow"}
_MIN_SIMILARITY = 0.6  # the minimum similarity for a suggested spelling


def _resource_of(check: RequiredPermission) -> str | UnknownFieldPlaceholder:
    if not check.field:
        return check.resource
    return _SOMETHING if check.any_text else _STREAM


_RESOURCES = {check.action: _resource_of(check) for rpc in RPCS.values() for check in rpc.checks}


def idle_lines(
    model: CasbinModel, rules: PolicyRules, matcher: CompiledPolicyMatcher
) -> Iterator[tuple[int, str]]:
    """Yield the line number of each rule or role assignment that can never apply, and the reason."""
    act = model.rule.index(model.request[2]) if model.request[2] in model.rule else -1
    obj = model.rule.index(model.request[1]) if model.request[1] in model.rule else -1
    eft = model.rule.index("eft") if "eft" in model.rule else -1
    for line, rule in rules.rules:
        if (ignored := _IGNORED.get(model.effect)) == (rule[eft] if eft >= 0 else "allow"):
            yield line, f"the effect of the model, {model.effect.value}, ignores rules that {ignored}"
            continue
        if unseen := next(filter(_has_invisible_character, rule), ""):
            yield line, f"{unseen!r} contains an invisible character"
            continue
        action = rule[act] if act >= 0 else ""
        if _applies_to_any_action(matcher, rule, action):
            continue
        if "" in rule:
            yield line, "it has an empty field"
        elif any(may_apply(matcher, rule, ANYTHING, each) for each in ACTIONS):
            yield line, _wrong_resource(rule[obj] if obj >= 0 else "", action)
        else:
            near = _similar(action)
            yield line, f"there is no action {action!r}" + (f"; did you mean {near}?" if near else "")
    yield from _unused_roles(rules, matcher)


def may_apply(
    matcher: CompiledPolicyMatcher,
    rule: tuple[str, ...],
    resource: str | UnknownFieldPlaceholder,
    action: str,
) -> bool:
    """Return whether a rule can be the reason for a match with this resource and action, for some client."""
    if matcher.might_apply((_SOMETHING, resource, action), rule) is False:
        return False
    if not matcher.constants:
        return True
    # A placeholder can equal "admin" in one comparison and "ann" in the next, so try such names one by one.
    named = dict.fromkeys(filter(None, (*rule, *matcher.constants)))
    somebody_else = UnknownFieldPlaceholder(lambda name: bool(name) and name not in named)
    clients: list[str | UnknownFieldPlaceholder] = [*named, somebody_else]
    return any(matcher.might_apply((client, resource, action), rule) is not False for client in clients)


def _has_invisible_character(field: str) -> bool:
    letters = field.replace("\u200c", "").replace("\u200d", "")  # some scripts need zero-width joiners
    return printable(letters) != letters


def _applies_to_any_action(matcher: CompiledPolicyMatcher, rule: tuple[str, ...], action: str) -> bool:
    # Most rules name their action literally, so try that one first.
    likely = [action] if action in _RESOURCES else []
    return any(may_apply(matcher, rule, _RESOURCES[each], each) for each in (*likely, *_RESOURCES))


def _wrong_resource(resource: str, action: str) -> str:
    needed = _RESOURCES.get(action)
    if isinstance(needed, str):
        return f"the resource of {action} is always {needed}, not {resource!r}"
    return f"{resource!r} cannot be a resource of {action or 'any action'}"


@lru_cache(maxsize=256)
def _similar(action: str) -> str:
    by_case = {each.lower(): each for each in ACTIONS}
    near = difflib.get_close_matches(action.lower(), sorted(by_case), n=1, cutoff=_MIN_SIMILARITY)
    return by_case[near[0]] if near else ""


def _unused_roles(rules: PolicyRules, matcher: CompiledPolicyMatcher) -> Iterator[tuple[int, str]]:
    """Yield the line and the reason for each assignment of a role that no rule uses.

    Such a role is probably misspelt, so the rules for the intended role would not apply to its members.
    """
    used = {field for _, rule in rules.rules for field in rule} | matcher.constants
    for kind, links in rules.links.items():
        if kind in matcher.open_roles:
            continue
        members = {member for _, member, _ in links}
        for line, _, role in links:
            if role not in used and role not in members:
                yield line, f"no rule names the role {role!r}"
