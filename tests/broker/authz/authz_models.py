"""Casbin models and their parts, which the tests of authorization share."""

MODEL = """\
# the model of the original
[request_definition]
r = sub, obj, act

[policy_definition]
p = sub, obj, act

[policy_effect]
e = some(where (p.eft == allow))

[matchers]
m = r.sub == p.sub && r.obj == p.obj && r.act == p.act
"""


def matcher(text: str) -> str:
    """The model with another expression."""
    return MODEL.replace("r.sub == p.sub && r.obj == p.obj && r.act == p.act", text)


def with_effect(effect: str) -> str:
    """The model whose rules have an effect of their own."""
    return MODEL.replace("p = sub, obj, act", "p = sub, obj, act, eft").replace(
        "some(where (p.eft == allow))", effect
    )


EXPRESSIONS = [
    "r.sub == p.sub && r.obj == p.obj && r.act == p.act",
    "g(r.sub, p.sub) && r.obj == p.obj && r.act == p.act",
    "g(r.sub, p.sub) && g2(r.obj, p.obj)",
    "(r.sub == p.sub || p.sub == '*') && keyMatch(r.obj, p.obj)",
    "r.sub == 'ann' || r.sub == p.sub && keyMatch(r.obj, p.obj) && !(r.act == p.act)",
    "r.act in ('ann', 'bob') && p.obj == r.obj",
    "keyMatch2(r.obj, p.obj)",
]
EFFECTS = [
    "some(where (p.eft == allow))",
    "!some(where (p.eft == deny))",
    "some(where (p.eft == allow)) && !some(where (p.eft == deny))",
    "priority(p.eft) || deny",
]
