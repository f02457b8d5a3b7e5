"""Command line parsing: positions of flags, suggestions and short names."""

import pytest

from liftbridge.cli.common.parsing import CommandParser, suggestion

pytestmark = pytest.mark.quick


@pytest.fixture
def parser():
    top = CommandParser(prog="test")
    top.add_argument("name")
    top.add_argument("value", nargs="?")
    top.add_argument("--key", "-k")
    top.add_argument("--from", dest="start")
    top.add_argument("--null", "-0", action="store_true")
    top.add_argument("--verbose", "-v", action="store_true")
    return top


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("n v", {}),
        ("n --key k v", {"key": "k"}),
        ("--key k n v", {"key": "k"}),
        ("n v --key=k", {"key": "k"}),
        ("n -vk k v", {"key": "k", "verbose": True}),
        ("n -vkk v", {"key": "k", "verbose": True}),
        ("n -v v", {"verbose": True}),
        ("n --from -10 v", {"start": "-10"}),
        ("n --key k -- -v", {"key": "k", "value": "-v"}),
        ("--key k -- n -v", {"key": "k", "value": "-v"}),
        ("n -5", {"value": "-5"}),
        ("n", {"value": None}),
    ],
)
def test_flags_are_accepted_at_any_position(parser, line, expected):
    found = vars(parser.parse_args(line.split()))
    assert (
        found
        == {"name": "n", "value": "v", "key": None, "start": None, "null": False, "verbose": False} | expected
    )


def test_value_with_a_leading_dash_and_a_blank_is_not_a_flag(parser):
    assert parser.parse_args(["n", "-k k v"]).key == " k v"
    assert parser.parse_args(["n", "- an item"]).value == "- an item"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("n --kye k", "there is no flag --kye; did you mean --key?"),
        ("n --kye=secret", "there is no flag --kye; did you mean --key?"),
        ("n --verb", "there is no flag --verb; did you mean --verbose?"),
        ("n --zzzz", "there is no flag --zzzz; see"),
        ("n --key", "expected one argument"),
        ("n --key --verbose", "expected one argument"),
        ("n v more", "unrecognized arguments: more"),
        ("", "required: name"),
    ],
)
def test_parse_error_is_one_line_with_a_suggestion(parser, capsys, line, text):
    with pytest.raises(SystemExit) as ended:
        parser.parse_args(line.split())
    error = capsys.readouterr().err
    assert ended.value.code == 2
    assert text in error
    assert error.count("\n") == 1
    assert "secret" not in error


def test_surplus_argument_is_named_as_it_was_typed(capsys):
    parser = CommandParser()
    parser.add_argument("--wait", action="store_true")
    with pytest.raises(SystemExit):
        parser.parse_args(["--wait", "30s"])
    assert "unrecognized arguments: 30s;" in capsys.readouterr().err


def test_flags_cannot_be_abbreviated(capsys):
    parser = CommandParser()
    parser.add_argument("--nodes", type=int)
    with pytest.raises(SystemExit):
        parser.parse_args(["--nod", "3"])
    assert "there is no flag --nod; did you mean --nodes?" in capsys.readouterr().err


def test_actions_have_hidden_short_names():
    parser = CommandParser(prog="test")
    actions = parser.add_subparsers(metavar="ACTION")
    for name in ("list", "delete", "info"):
        actions.add_parser(name, help=f"the action {name}").set_defaults(done=name)
    assert [parser.parse_args([name]).done for name in ("ls", "rm", "list", "info")] == [
        "list",
        "delete",
        "list",
        "info",
    ]
    assert "ls" not in parser.format_help(), "programs read the actions there"


def test_misspelled_flag_gets_the_closest_suggestion():
    assert suggestion("--partiton", ["--partition", "--partitioner", "--key"]) == "--partition"
    assert suggestion("--x", ["--partition"]) == ""
