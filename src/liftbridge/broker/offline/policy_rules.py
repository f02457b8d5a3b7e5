"""Finds the rules that a policy lacks for the subjects of existing streams and for existing groups.

No server records who created a stream, or who belongs to a group that has no members now. The rules are
therefore derived from the policy: whoever may create a stream or promote a mirror may record its present
subjects, and whoever may read the streams of an idle group may use that group. A new rule is a copy of the
rule that gives the first permission, so it keeps the role, the pattern of clients and the priority of that
rule.

Invariant: with the new rules, each of these clients can do what it could while subjects and groups were not
checked, unless a rule denies it.

Tests: tests/cli/access/test_cli_policy_rules.py.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from liftbridge.broker.authz.files import DEFAULT_MODEL, AuthzFileError, read_model, read_rules
from liftbridge.broker.authz.idle_rules import may_apply
from liftbridge.broker.authz.policy import AuthorizationPolicy
from liftbridge.broker.authz.rpcs import CREATE_STREAM, RECORD_SUBJECT
from liftbridge.broker.config import ConfigError

Rule = tuple[str, ...]

_WORKER_ACTIONS = ("JoinConsumerGroup",)
_MEMBER_ACTIONS = (
    *_WORKER_ACTIONS,
    "LeaveConsumerGroup",
    "FetchConsumerGroupAssignments",
    "ReportConsumerGroupCoordinator",
)


@dataclass(frozen=True)
class GroupRules:
    """The lines for the clients that use a group, and for the other clients that may read its streams."""

    needed: list[str]
    possible: list[str]


class MissingRules:
    """Derives lines for a policy file, each only once. Raises ConfigError if the files cannot be used.

    Attributes:
        idle: a sentence for each line of the policy that can never apply.
    """

    def __init__(self, model_file: Path | None, policy_file: Path) -> None:
        try:
            model = DEFAULT_MODEL if model_file is None else read_model(model_file)
            rules = read_rules(policy_file, model)
            self._policy = AuthorizationPolicy(model, rules, str(policy_file))
        except AuthzFileError as error:
            raise ConfigError(str(error)) from None
        if not set(model.request) <= set(model.rule):
            raise ConfigError(
                f"{model_file}: the fields of p are not named like those of r, so it is unknown which one "
                f"holds what; name them {', '.join(model.request)} in a copy of the model, and use that"
            )
        self.idle = self._policy.idle
        self._client, self._resource, self._action = map(model.rule.index, model.request)
        self._regex_fields = {field for _, field in self._policy.matcher.patterns}
        effect = model.rule.index("eft") if "eft" in model.rule else -1
        self._allowing = [rule for _, rule in rules.rules if effect < 0 or rule[effect] == "allow"]
        self._by_resource: dict[str, list[Rule]] = {}
        self._is_indexed = (1, self._resource) in self._policy.matcher.literal
        for rule in self._allowing:
            self._by_resource.setdefault(rule[self._resource], []).append(rule)
        self._printed: set[Rule] = set()

    def for_stream(
        self, name: str, subjects: Sequence[str], *, partitions: int = 1, is_mirror: bool = False
    ) -> list[str]:
        """Return the lines with which the clients that may create or promote a stream can still do that.

        `partitions` is the number of partitions that have subjects of their own.
        """
        creators = self._granting(name, CREATE_STREAM)
        if is_mirror:
            creators += self._granting(name, "PromoteMirror")
        if partitions > 1:
            subjects = [*subjects, *(f"{each}.{number}" for each in subjects for number in range(partitions))]
        return [line for subject in subjects for line in self._lines(creators, subject, (RECORD_SUBJECT,))]

    def for_group(
        self, name: str, streams: Iterable[str], clients: Collection[str], *, is_queue: bool
    ) -> GroupRules:
        """Return the lines for a group. `clients` are those that are known to use it, and may be empty."""
        actions = _WORKER_ACTIONS if is_queue else _MEMBER_ACTIONS
        readers = [rule for stream in streams for rule in self._granting(stream, "Subscribe")]
        if not clients:
            return GroupRules(self._lines(readers, name, actions), [])
        needed = [
            line
            for client in sorted(clients)
            for action in actions
            if not self._policy.allows(client, name, action)
            for line in self._lines(
                [self._with(rule, self._client, client) for rule in readers[:1]], name, (action,)
            )
        ]
        return GroupRules(needed, self._lines(readers, name, actions))

    def _granting(self, resource: str, action: str) -> list[Rule]:
        rules = self._by_resource.get(resource, []) if self._is_indexed else self._allowing
        return [rule for rule in rules if may_apply(self._policy.matcher, rule, resource, action)]

    def _lines(self, originals: Sequence[Rule], resource: str, actions: Sequence[str]) -> list[str]:
        """Copy rules for another resource and other actions, unless their clients have the permission."""
        lines = []
        for original in originals:
            client = original[self._client]
            for action in actions:
                rule = self._with(self._with(original, self._resource, resource), self._action, action)
                key = (client, resource, action)
                if key not in self._printed and not self._has(client, resource, action):
                    self._printed.add(key)
                    lines.append(", ".join(map(_field, ("p", *rule))))
        return lines

    def _has(self, client: str, resource: str, action: str) -> bool:
        """Return whether a client, a role or a pattern of clients has a permission."""
        if self._client in self._regex_fields:
            return any(rule[self._client] == client for rule in self._granting(resource, action))
        return self._policy.allows(client, resource, action)

    def _with(self, rule: Rule, field: int, value: str) -> Rule:
        text = f"^{re.escape(value)}$" if field in self._regex_fields else value
        return (*rule[:field], text, *rule[field + 1 :])


def _field(text: str) -> str:
    """Quote a field as CSV does. Clients choose the names of groups, so a name must not start a new line."""
    text = re.sub(r"[\r\n]", "?", text)
    return '"' + text.replace('"', '""') + '"' if re.search(r'[,"]', text) else text
