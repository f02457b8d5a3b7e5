"""Finds the lines of a policy that can never apply, such as a rule with an action that does not exist.

Such a line is a mistake, and the most dangerous one is a rule that should deny something. A line is called
idle if, under the Casbin model, it matches none of the requests that clients can make.

Invariant: a line that applies to some request is never reported.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from functools import lru_cache

from liftbridge.broker.authz.files import CasbinModel, PolicyEffect, PolicyRules
from liftbridge.broker.authz.matcher import CompiledPolicyMatcher
from liftbridge.broker.authz.partial import ANYTHING, UnknownFieldPlaceholder
from liftbridge.broker.authz.rpcs import ACTIONS, PUBLISH_TO_SUBJECT, RECORD_SUBJECT, RPCS, RequiredPermission
from liftbridge.core.metadata.validation import is_stream_name
from liftbridge.util.user_text import has_unseen

_SOMETHING = UnknownFieldPlaceholder(bool)
_STREAM = UnknownFieldPlaceholder(is_stream_name)
_MIN_SIMILARITY = 0.6  # the minimum similarity for a suggested spelling


def _resource_of(check: RequiredPermission) -> str | UnknownFieldPlaceholder:
    if not check.field:
        return check.resource
    return _SOMETHING if check.groups or check.action in (RECORD_SUBJECT, PUBLISH_TO_SUBJECT) else _STREAM


_RESOURCES = {check.action: _resource_of(check) for rpc in RPCS.values() for check in rpc.checks}


def idle_lines(
    model: CasbinModel, rules: PolicyRules, matcher: CompiledPolicyMatcher
) -> Iterator[tuple[int, str]]:
    """Yield the line number of each rule or role assignment that can never apply, and the reason."""
    act = model.rule.index(model.request[2]) if model.request[2] in model.rule else -1
    obj = model.rule.index(model.request[1]) if model.request[1] in model.rule else -1
    eft = model.rule.index("eft") if "eft" in model.rule else -1
    for line, rule in rules.rules:
        if eft >= 0 and rule[eft] == "deny" and model.effect is PolicyEffect.ALLOW_OVERRIDES:
            yield line, f"the effect of the model, {model.effect.value}, ignores rules that deny"
            continue
        if unseen := next(filter(has_unseen, rule), ""):
            yield line, f"{unseen!r} contains an invisible character"
            continue
        action = rule[act] if act >= 0 else ""
        if _may_apply(matcher, rule, action):
            continue
        if "" in rule:
            yield line, "it has an empty field"
        elif any(matcher.might_match((ANYTHING, ANYTHING, each), rule) is not False for each in ACTIONS):
            yield line, _wrong_resource(rule[obj] if obj >= 0 else "", action)
        else:
            near = _similar(action)
            yield line, f"there is no action {action!r}" + (f"; did you mean {near}?" if near else "")
    if model.effect is not PolicyEffect.ALLOW_OVERRIDES:
        yield from _unused_roles(model, rules)


def _may_apply(matcher: CompiledPolicyMatcher, rule: tuple[str, ...], action: str) -> bool:
    # Most rules name their action literally, so try that one first.
    likely = [action] if action in _RESOURCES else []
    return any(
        matcher.might_match((_SOMETHING, _RESOURCES[each], each), rule) is not False
        for each in (*likely, *_RESOURCES)
    )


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


def _unused_roles(model: CasbinModel, rules: PolicyRules) -> Iterator[tuple[int, str]]:
    """Yield the line and a warning for each assignment of a role that no rule uses.

    Such a role is probably misspelt, so deny rules for the intended role would not apply to its members.
    """
    for links in rules.links.values():
        used = {field for _, rule in rules.rules for field in rule}
        used |= {role for _, _, role in links if role in model.matcher}
        members = {member for _, member, _ in links}
        for line, _, role in links:
            if role not in used and role not in members:
                yield line, f"no rule names the role {role!r}"
