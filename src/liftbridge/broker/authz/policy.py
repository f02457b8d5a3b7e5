"""Allows or denies requests according to a Casbin model and the rules of a policy file.

Invariants:
- A `AuthorizationPolicy` never changes. A reload creates a new one, without cached decisions.
- If no rule matches, the request is denied, unless the model's effect is to allow whatever no rule denies.
- Only a rule that names the action lets a client change or export tokens and grants. A wildcard that was
  written before those actions existed would otherwise let its client give itself every right.
- Names that look the same compare equal, because both sides are normalized to NFC.
- A decision never fails, because all parts of the files are checked when they are read.
- The cost of a request is bounded. Rules are found by their literal fields, names that are longer than any
  resource match nothing, and the cache of decisions has a maximum size.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path

from liftbridge.broker.authz.files import (
    DEFAULT_MODEL,
    AuthzFileError,
    CasbinModel,
    PolicyEffect,
    PolicyRules,
    read_model,
    read_rules,
)
from liftbridge.broker.authz.idle_rules import idle_lines
from liftbridge.broker.authz.matcher import CompiledPolicyMatcher, MatcherError, compile_matcher
from liftbridge.broker.authz.rpcs import CHANGE_ACCESS, EXPORT_ACCESS

# The maximum length of a resource name, which exceeds that of any valid stream name or subject. A longer name
# matches no rule, and is never run through a pattern.
MAX_RESOURCE = 2048
_CACHED_DECISIONS = 4096
_ROLE_DEPTH = 10  # as in Casbin
_WHOLE_NUMBER = re.compile(r"[+-]?[0-9]{1,18}")


class RoleHierarchy:
    """The roles of each member, including the roles that it inherits through other roles."""

    def __init__(self, links: Iterable[tuple[str, str]]) -> None:
        self._direct: dict[str, set[str]] = {}
        for member, role in links:
            self._direct.setdefault(member, set()).add(role)
        # The cache of inherited roles. It holds only members named in the policy file, so its size is
        # bounded.
        self._all: dict[str, frozenset[str]] = {}

    def has(self, member: str, role: str) -> bool:
        """Return whether `member` equals `role` or has that role, directly or indirectly."""
        if member == role:
            return True
        if member not in self._direct:
            return False
        if member not in self._all:
            self._all[member] = self._reached(member)
        return role in self._all[member]

    def _reached(self, member: str) -> frozenset[str]:
        seen: set[str] = set()
        level = {member}
        for _ in range(_ROLE_DEPTH):
            level = {role for name in level for role in self._direct.get(name, ())} - seen
            seen |= level
            if not level:
                break
        return frozenset(seen)


class AuthorizationPolicy:
    """A compiled model with its rules. `name` is the name of the policy file, for error messages.

    Raises AuthzFileError if the model's expression or a pattern in a rule is invalid.
    """

    def __init__(self, model: CasbinModel, rules: PolicyRules, name: str) -> None:
        self.rules = len(rules.rules)
        """The number of rules."""
        self._effect = model.effect
        self._eft = model.rule.index("eft") if "eft" in model.rule else -1
        roles = {
            kind: RoleHierarchy((member, role) for _, member, role in links)
            for kind, links in rules.links.items()
        }
        try:
            self.matcher: CompiledPolicyMatcher = compile_matcher(
                model.matcher,
                {field: index for index, field in enumerate(model.request)},
                {field: index for index, field in enumerate(model.rule)},
                {kind: roles[kind].has for kind in roles},
            )
        except MatcherError as error:
            raise AuthzFileError(f"{model.path} line {model.matcher_line}: {error}") from None
        self._check_patterns(rules, name)
        self.idle = tuple(
            f"{name} line {line} can never apply: {reason}"
            for line, reason in idle_lines(model, rules, self.matcher)
        )
        """A sentence for each line of the policy file that can never apply. The server refuses such lines."""
        self._literal_request = tuple(pair[0] for pair in self.matcher.literal)
        literal_rule = tuple(pair[1] for pair in self.matcher.literal)
        self._index: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
        self._lines: dict[tuple[str, ...], int] = {}
        for line, rule in _by_priority(model, rules, name):
            self._lines.setdefault(rule, line)
            self._index.setdefault(tuple(rule[index] for index in literal_rule), []).append(rule)
        self._decide_cached = lru_cache(maxsize=_CACHED_DECISIONS)(self._decide)

    def allows(self, client: str, resource: str, action: str) -> bool:
        """Return whether a client may perform an action on a resource."""
        if len(resource) > MAX_RESOURCE or len(client) > MAX_RESOURCE:
            return False
        return self._decide_cached((client, resource, action))

    def line_of(self, client: str, resource: str, action: str, effect: str) -> int:
        """Return the line of the first matching rule with an effect, whatever the other rules say, or 0."""
        if effect == "deny" and self._eft < 0:
            return 0
        # Unlike a rule that allows, one that denies must not miss a name because it is too long.
        asked = (client[:MAX_RESOURCE], resource[:MAX_RESOURCE], action)
        request = tuple(unicodedata.normalize("NFC", field) for field in asked)
        for rule in self._index.get(tuple(request[index] for index in self._literal_request), ()):
            if (self._eft < 0 or rule[self._eft] == effect) and self.matcher.matches(request, rule):
                return self._lines[rule]
        return 0

    def _decide(self, asked: tuple[str, str, str]) -> bool:
        request = tuple(unicodedata.normalize("NFC", field) for field in asked)
        allowed = False
        matches = self.matcher.matches
        eft = self._eft
        effect = self._effect
        action = request[2]
        must_be_named = action in (CHANGE_ACCESS, EXPORT_ACCESS)
        for rule in self._index.get(tuple(request[index] for index in self._literal_request), ()):
            if not matches(request, rule):
                continue
            denies = eft >= 0 and rule[eft] == "deny"
            if must_be_named and not denies and action not in rule:
                continue
            if effect is PolicyEffect.FIRST:
                return not denies
            if denies:
                if effect is not PolicyEffect.ALLOW_OVERRIDES:
                    return False
            else:
                allowed = True
                if effect is PolicyEffect.ALLOW_OVERRIDES:
                    return True
        return allowed or (effect is PolicyEffect.DENY_OVERRIDES and not must_be_named)

    def _check_patterns(self, rules: PolicyRules, name: str) -> None:
        """Try every pattern once, so that an invalid one does not fail on a request."""
        where = ""
        try:
            for line, rule in rules.rules:
                for function, field in self.matcher.patterns:
                    where = f"{name} line {line}: {rule[field]!r}"
                    function("", rule[field])
        except re.error as error:
            raise AuthzFileError(f"{where} is not a valid regular expression: {error}") from None


def _by_priority(model: CasbinModel, rules: PolicyRules, name: str) -> Sequence[tuple[int, tuple[str, ...]]]:
    """Return the rules as Casbin orders them: by the number in the field `priority`, if there is one."""
    if "priority" not in model.rule:
        return rules.rules
    index = model.rule.index("priority")
    for line, rule in rules.rules:
        if not _WHOLE_NUMBER.fullmatch(rule[index]):
            raise AuthzFileError(f"{name} line {line}: the priority {rule[index]!r} is not a whole number")
    return sorted(rules.rules, key=lambda numbered: int(numbered[1][index]))


def load_policy(model: Path | None, policy: Path) -> AuthorizationPolicy:
    """Read and compile both files. Blocks. Raises AuthzFileError if either is unreadable or invalid."""
    read = DEFAULT_MODEL if model is None else read_model(model)
    return AuthorizationPolicy(read, read_rules(policy, read), str(policy))
