"""Keeps the plans that dialogs show, until their users confirm them.

Invariant: an action that has a plan is carried out only through a plan that was made for the same user and
the same arguments, and at most once. A page that shows an old plan, or none, therefore cannot change
anything, however fast its user is.

Tests: tests/console/test_console_plans.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from liftbridge.admin.streams.removal import PlanOutdatedError

Document = dict[str, object]
MAX_PLANS = 100  # a plan may list thousands of partitions


@dataclass(frozen=True)
class ActionPlan:
    """What a dialog shows, and the function that does just that or raises PlanOutdatedError."""

    document: Document
    carry_out: Callable[[], Awaitable[Document]]


class ShownPlans:
    """The most recent plans. `request` identifies the user, the action and its arguments."""

    def __init__(self) -> None:
        self._plans: dict[str, tuple[object, ActionPlan]] = {}

    def add(self, request: object, plan: ActionPlan) -> str:
        """Keep a plan, and return the id with which the page confirms it."""
        if len(self._plans) >= MAX_PLANS:
            del self._plans[next(iter(self._plans))]
        plan_id = secrets.token_urlsafe(16)
        self._plans[plan_id] = request, plan
        return plan_id

    def take(self, request: object, plan_id: str) -> ActionPlan:
        """Remove a plan and return it. Raises PlanOutdatedError."""
        planned_for, plan = self._plans.get(plan_id, (None, None))
        if plan is None or planned_for != request:
            raise PlanOutdatedError("the plan that the dialog shows is no longer valid")
        del self._plans[plan_id]
        return plan
