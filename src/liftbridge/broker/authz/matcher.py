"""Compiles the expression of a Casbin model (`[matchers]`), and checks it before the first request.

The language has `==`, `!=`, `in (...)`, `&&`, `||`, `!`, parentheses, strings, `true`, `false`, fields of the
request (`r.sub`) and of the rule (`p.sub`), and functions. Every part has a type, string or boolean. So an
expression that could fail on a request is refused when the file is read. The expression becomes closures, and
no text of the file is run as Python.

Each subexpression is also compiled to a `Partial`, which is used to find rules that can never apply. A second
`Partial` tells whether the rule itself can be the reason for a match. In `r.sub == "admin" || ...`, every
rule matches the requests of `admin`, which says nothing about whether the rule is right.

`CompiledPolicyMatcher.literal` lists the comparisons `r.x == p.y` that hold in every match. The policy uses
them to index its rules instead of trying each one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from liftbridge.broker.authz import partial
from liftbridge.broker.authz.partial import Partial

Fields = tuple[str, ...]
Value = Callable[[Fields, Fields], "str | bool"]
Function = Callable[[str, str], bool]

_TOKEN = re.compile(
    r"""\s*(?:(?P<op>&&|\|\||==|!=|!|\(|\)|,)|(?P<text>"[^"\\]*"|'[^'\\]*')|(?P<name>[A-Za-z_][\w.]*)|(?P<bad>\S))"""
)
_MAX_DEPTH = 50


class MatcherError(Exception):
    """The expression of a model is invalid. The caller adds the file and the line."""


@dataclass(frozen=True)
class CompiledPolicyMatcher:
    """A compiled matcher expression.

    Attributes:
        matches: evaluates the expression for a request and a rule, given as tuples of fields.
        might_apply: evaluates it for a request with unknown fields, and disregards the matches to which the
            rule contributes nothing.
        constants: the quoted strings in the expression.
        open_roles: the role definitions whose roles can be taken from a request.
        literal: the (request field, rule field) pairs that must be equal for the expression to match.
        patterns: the rule fields that contain patterns, each with the function that uses it.
    """

    matches: Callable[[Fields, Fields], bool]
    might_apply: Partial
    constants: frozenset[str]
    open_roles: frozenset[str]
    literal: tuple[tuple[int, int], ...]
    patterns: frozenset[tuple[Function, int]]


@dataclass(frozen=True)
class _ExpressionNode:
    value: Value
    partial: Partial
    is_text: bool
    source: str
    request_field: int = -1
    rule_field: int = -1
    literal: tuple[tuple[int, int], ...] = ()
    constant: str | None = None
    # Like `partial`, but true only because of a field of the rule. None if the node uses no such field.
    by_rule: Partial | None = None


def _leaf(
    value: Value,
    evaluate: Partial,
    source: str,
    operands: Sequence[_ExpressionNode],
    literal: tuple[tuple[int, int], ...] = (),
) -> _ExpressionNode:
    """Return a boolean node that depends on the rule if one of its operands does."""
    by_rule = evaluate if any(operand.by_rule for operand in operands) else None
    return _ExpressionNode(value, evaluate, False, source, literal=literal, by_rule=by_rule)


def _by_rule(sides: Sequence[_ExpressionNode]) -> Partial | None:
    """Return the evaluation of whether the rule makes one of the sides true."""
    dependent = [side.by_rule for side in sides if side.by_rule]
    return partial.either(dependent) if dependent else None


def compile_matcher(
    text: str, request: Mapping[str, int], rule: Mapping[str, int], roles: Mapping[str, Function]
) -> CompiledPolicyMatcher:
    """Compile an expression. Raises MatcherError if it is invalid or uses an unsupported feature.

    `request` and `rule` map the fields of `r` and `p` to their indexes. `roles` has the functions of the
    model's role definitions, such as `g`.
    """
    parser = _ExpressionParser(text, request, rule, {**FUNCTIONS, **roles})
    node = parser.whole()
    value = node.value
    return CompiledPolicyMatcher(
        lambda r, p: value(r, p) is True,
        node.by_rule or node.partial,  # a model that ignores the rules still needs one line to be evaluated
        frozenset(parser.constants),
        frozenset(parser.open_roles & roles.keys()),
        node.literal,
        frozenset(parser.patterns),
    )


class _ExpressionParser:
    """A recursive-descent parser, with one method per level of precedence."""

    def __init__(
        self,
        text: str,
        request: Mapping[str, int],
        rule: Mapping[str, int],
        functions: Mapping[str, Function],
    ) -> None:
        self._request = request
        self._rule = rule
        self._functions = functions
        self._tokens: list[tuple[str, str]] = []
        for match in _TOKEN.finditer(text.strip()):
            kind = match.lastgroup or ""
            token = match[match.lastgroup or 0]
            if kind == "bad":
                raise MatcherError(
                    f"the character {token!r} is not known; use == != in && || ! ( ) , and quoted strings"
                )
            self._tokens.append((kind, token))
        self._position = 0
        self._depth = 0
        self.patterns: set[tuple[Function, int]] = set()
        self.constants: set[str] = set()
        self.open_roles: set[str] = set()

    def whole(self) -> _ExpressionNode:
        node = self._truth(self._either(), "the expression")
        if self._position < len(self._tokens):
            raise MatcherError(
                f"unexpected {self._tokens[self._position][1]!r}: the matcher has more than one expression"
            )
        return node

    def _peek(self) -> tuple[str, str]:
        return self._tokens[self._position] if self._position < len(self._tokens) else ("end", "its end")

    def _take(self) -> tuple[str, str]:
        token = self._peek()
        self._position += 1
        return token

    def _accept(self, text: str) -> bool:
        if self._peek() in (("op", text), ("name", text)):
            self._position += 1
            return True
        return False

    def _expect(self, text: str) -> None:
        if not self._accept(text):
            raise MatcherError(f"{text!r} is missing before {self._peek()[1]}")

    @staticmethod
    def _truth(node: _ExpressionNode, where: str) -> _ExpressionNode:
        if node.is_text:
            raise MatcherError(f"{where} is the text {node.source}, but must be a boolean expression")
        return node

    @staticmethod
    def _text(node: _ExpressionNode, where: str) -> _ExpressionNode:
        if not node.is_text:
            raise MatcherError(f"{where} takes strings as arguments, but {node.source} is a boolean")
        return node

    def _either(self) -> _ExpressionNode:
        self._depth += 1
        if self._depth > _MAX_DEPTH:
            raise MatcherError("the expression is nested too deep")
        sides = [self._both()]
        while self._accept("||"):
            sides.append(self._both())
        self._depth -= 1
        if len(sides) == 1:
            return sides[0]
        values = [self._truth(side, "a side of ||").value for side in sides]
        partials = partial.either([side.partial for side in sides])
        return _ExpressionNode(_joined(values, _or), partials, False, "||", by_rule=_by_rule(sides))

    def _both(self) -> _ExpressionNode:
        sides = [self._comparison()]
        while self._accept("&&"):
            sides.append(self._comparison())
        if len(sides) == 1:
            return sides[0]
        values = [self._truth(side, "a side of &&").value for side in sides]
        literal = tuple(pair for side in sides for pair in side.literal)
        partials = partial.both([side.partial for side in sides])
        by_rule: Partial | None = partials
        if all(side.by_rule is not side.partial for side in sides):  # otherwise every match needs the rule
            some_side = _by_rule(sides)
            by_rule = partial.both([partials, some_side]) if some_side else None
        return _ExpressionNode(_joined(values, _and), partials, False, "&&", literal=literal, by_rule=by_rule)

    def _comparison(self) -> _ExpressionNode:
        left = self._single()
        for operator in ("==", "!="):
            if self._accept(operator):
                right = self._single()
                if left.is_text != right.is_text:
                    raise MatcherError(f"{left.source} and {right.source} cannot be compared")
                equal = _equal(left.value, right.value)
                partials = partial.equal(left.partial, right.partial)
                if operator == "!=":
                    return _leaf(_not(equal), partial.negated(partials), operator, (left, right))
                return _leaf(equal, partials, operator, (left, right), _literal(left, right))
        if self._accept("in"):
            self._expect("(")
            members = self._arguments("in")
            value = self._text(left, "in").value
            sides = [
                _leaf(
                    _equal(value, each.value), partial.equal(left.partial, each.partial), "in", (left, each)
                )
                for each in members
            ]
            partials = partial.either([side.partial for side in sides])
            any_equal = _joined([side.value for side in sides], _or)
            return _ExpressionNode(any_equal, partials, False, "in", by_rule=_by_rule(sides))
        return left

    def _arguments(self, function: str) -> list[_ExpressionNode]:
        arguments = [self._text(self._either(), function)]
        while self._accept(","):
            arguments.append(self._text(self._either(), function))
        self._expect(")")
        return arguments

    def _single(self) -> _ExpressionNode:
        kind, token = self._take()
        if (kind, token) == ("op", "!"):
            self._depth += 1
            if self._depth > _MAX_DEPTH:
                raise MatcherError("the expression is nested too deep")
            node = self._truth(self._single(), "the operand of !")
            self._depth -= 1
            return _leaf(_not(node.value), partial.negated(node.partial), "!", (node,))
        if (kind, token) == ("op", "("):
            node = self._either()
            self._expect(")")
            return node
        if kind == "text":
            self.constants.add(token[1:-1])
            constant = _constant(token[1:-1])
            return _ExpressionNode(constant, constant, True, token, constant=token[1:-1])
        if kind == "name":
            return self._name(token)
        raise MatcherError(f"syntax error in the matcher: {token} stands where a value is expected")

    def _name(self, name: str) -> _ExpressionNode:
        if name in ("true", "false"):
            constant = _constant(name == "true")
            return _ExpressionNode(constant, constant, False, name)
        if self._accept("("):
            return self._call(name)
        owner, _, field = name.partition(".")
        if owner == "r" and field in self._request:
            index = self._request[field]
            return _ExpressionNode(
                lambda r, p: r[index], lambda r, p: r[index], True, name, request_field=index
            )
        if owner == "p" and field in self._rule:
            index = self._rule[field]

            def read(r: object, p: Fields) -> str:
                return p[index]

            return _ExpressionNode(read, read, True, name, rule_field=index, by_rule=read)
        raise MatcherError(f"{name} is not a field of the model's request (r.) or rule (p.)")

    def _call(self, name: str) -> _ExpressionNode:
        function = self._functions.get(name)
        if function is None:
            known = ", ".join(sorted(self._functions))
            raise MatcherError(f"there is no function {name}; the functions are {known}")
        arguments = self._arguments(name)
        if len(arguments) != 2:
            raise MatcherError(f"{name} takes 2 strings, not {len(arguments)}")
        if function in PATTERN_FUNCTIONS:
            self._check_pattern(name, function, arguments[1])
        first, second = arguments
        if second.request_field >= 0:
            self.open_roles.add(name)
        partials = partial.called(function, first.partial, second.partial, prefix=function is key_match)
        return _leaf(_called(function, first.value, second.value), partials, f"{name}(...)", arguments)

    def _check_pattern(self, name: str, function: Function, pattern: _ExpressionNode) -> None:
        """Allow only patterns from the model or policy file. A client could supply a very slow regex."""
        if pattern.rule_field >= 0:
            self.patterns.add((function, pattern.rule_field))
        elif pattern.constant is not None:
            try:
                function("", pattern.constant)
            except re.error as error:
                raise MatcherError(f"{pattern.source} is not a valid regular expression: {error}") from None
        else:
            raise MatcherError(
                f"the pattern of {name} (its second argument) must be a field of p or a quoted string"
            )


def _literal(left: _ExpressionNode, right: _ExpressionNode) -> tuple[tuple[int, int], ...]:
    for one, other in ((left, right), (right, left)):
        if one.request_field >= 0 and other.rule_field >= 0:
            return ((one.request_field, other.rule_field),)
    return ()


def _constant(value: str | bool) -> Callable[[object, object], str | bool]:
    return lambda r, p: value


def _joined(values: Sequence[Value], join: Callable[[Value, Value], Value]) -> Value:
    """Join values as a balanced tree, so that a long chain does not become deeply nested calls."""
    if len(values) == 1:
        return values[0]
    middle = (len(values) + 1) // 2
    return join(_joined(values[:middle], join), _joined(values[middle:], join))


def _or(left: Value, right: Value) -> Value:
    return lambda r, p: left(r, p) or right(r, p)


def _and(left: Value, right: Value) -> Value:
    return lambda r, p: left(r, p) and right(r, p)


def _not(value: Value) -> Value:
    return lambda r, p: not value(r, p)


def _equal(left: Value, right: Value) -> Value:
    return lambda r, p: left(r, p) == right(r, p)


def _called(function: Function, first: Value, second: Value) -> Value:
    return lambda r, p: function(str(first(r, p)), str(second(r, p)))


# The built-in functions of Casbin, with the meaning that they have in the original server.


def key_match(key: str, pattern: str) -> bool:
    """Match `key` against a pattern whose first `*` stands for any suffix: `orders.*` matches `orders.eu`."""
    prefix, star, _ = pattern.partition("*")
    return key.startswith(prefix) if star else key == pattern


def key_match2(key: str, pattern: str) -> bool:
    """Match a path against a regular expression in which `:name` stands for one path segment and `/*` for any
    suffix."""
    if pattern == "*":
        return True
    return _compiled(re.sub(r":[^/]+", "[^/]+", pattern.replace("/*", "/.*"))).fullmatch(key) is not None


def key_match3(key: str, pattern: str) -> bool:
    """Like `key_match2`, with `{name}` instead of `:name`."""
    return _compiled(re.sub(r"\{[^/]+?\}", "[^/]+", pattern.replace("/*", "/.*"))).fullmatch(key) is not None


def regex_match(key: str, pattern: str) -> bool:
    """Search for a regular expression anywhere in `key`. Use `^` and `$` to match all of it."""
    return _compiled(pattern).search(key) is not None


@lru_cache(maxsize=4096)
def _compiled(pattern: str) -> re.Pattern[str]:
    try:
        return re.compile(pattern)
    except OverflowError as error:
        raise re.error(str(error)) from None
    except RecursionError:
        raise re.error("it is nested too deep") from None


FUNCTIONS: dict[str, Function] = {
    "keyMatch": key_match,
    "keyMatch2": key_match2,
    "keyMatch3": key_match3,
    "regexMatch": regex_match,
}
PATTERN_FUNCTIONS = (key_match2, key_match3, regex_match)
