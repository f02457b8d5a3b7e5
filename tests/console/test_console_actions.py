"""Changes: each does what its command line does, and none happens in a console that may not change
anything."""

import functools
import shlex

import pytest
from calls import create, publish
from console_support import opened
from servers import described, metadata, values

from liftbridge.admin.command_line import CommandLine, quoted
from liftbridge.cli.main import _parser
from liftbridge.console.actions import ACTIONS
from liftbridge.console.arguments import OFFERED_SETTINGS, ActionArguments, choices_of, setting, setting_flag
from liftbridge.console.responses import ApiError

pytestmark = pytest.mark.quick

parser_of = functools.cache(_parser)
EXAMPLES = {
    "create-stream": {
        "name": "orders",
        "subject": "shop.orders.*",
        "partitions": "3",
        "replicas": 2,
        "group": "workers",
        "settings": {"retention_max_age": "7d", "retention_max_bytes": "10GB", "compact_enabled": "no"},
    },
    "delete-stream": {"name": "-orders"},
    "edit-stream": {
        "name": "orders",
        "settings": {"retention_max_age": "1d"},
        "reset": {"compression": "yes"},
    },
    "erase-key": {"name": "orders", "key": "-ann smith"},
    "purge-stream": {"name": "orders", "partitions": [1], "before": "1h ago"},
    "pause-stream": {"name": "orders", "partitions": [1, 2]},
    "resume-stream": {"name": "orders"},
    "readonly-stream": {"name": "orders", "off": True},
    "add-partitions": {"name": "orders", "partitions": 4},
    "set-replicas": {"name": "orders", "replicas": 3},
    "publish": {"stream": "orders", "value": "-it's $HOME", "key": "k", "headers": {"trace": "a b"}},
    "reset-group": {"group": "billing", "stream": "orders", "to": "earliest"},
    "delete-group": {"group": "-billing"},
    "publish-again": {"name": "orders", "partition": 1, "offset": 2**40, "to": "retries", "no_ttl": True},
    "retry-queue": {"stream": "emails", "group": "senders"},
    "purge-queue": {"stream": "emails", "group": "-senders", "dead": True},
    "retry-job": {"stream": "emails", "group": "senders", "partition": 1, "offset": 7},
    "drop-job": {"stream": "emails", "group": "senders", "partition": 0, "offset": 0},
    "pause-queue": {"stream": "emails", "group": "senders"},
    "resume-queue": {"stream": "emails", "group": "senders"},
    "drain": {"server": "server 1", "end": True},
    "remove": {"server": "server1"},
    "rebalance": {},
    "elect": {"stream": "orders", "partitions": [0], "leader": "server1"},
}


@pytest.mark.parametrize("action", ACTIONS)
def test_each_command_line_is_one_that_exists(action):
    command = ACTIONS[action].command(ActionArguments(EXAMPLES[action]))
    words = command.words(("--server", "127.0.0.1:9292"))
    options = parser_of(words[0]).parse_args(words[1:])
    assert options.server == ["127.0.0.1:9292"]
    assert shlex.split(command.line()) == ["liftbridge", *command.words()]


def test_a_console_without_allow_changes_refuses_everything(shared):
    with opened(shared.address) as console:
        for action in ACTIONS:
            assert "--allow-changes" in console.do(action, 403, **EXAMPLES[action])["advice"], action


def test_a_stream_from_its_creation_to_its_end(console, stubs):
    given = {"name": "life", "subject": "life.*", "settings": {"retention_max_messages": "5"}}
    preview = console.post("preview/create-stream", **given)
    assert preview["command"] == "liftbridge stream create life --subject 'life.*' --retention-max-messages 5"
    console.do("create-stream", **given)
    assert console.get("stream", name="life")["stream"]["subject"] == "life.*"
    console.do("create-stream", 409, **given)
    done = console.do("publish", stream="life", value="héllo", key="k", headers={"a": "b"})
    assert (done["partition"], done["offset"]) == (0, 0)
    assert values(stubs, "life", 1) == ["héllo".encode()]
    console.do("pause-stream", name="life")
    assert described(stubs, "life").paused
    console.do("resume-stream", name="life")
    assert not described(stubs, "life").paused
    console.do("readonly-stream", name="life")
    assert "readonly" in console.do("publish", 409, stream="life", value="late")["error"]
    console.do("readonly-stream", name="life", off=True)
    console.do("add-partitions", name="life", partitions=2)
    assert len(metadata(stubs, "life").streamMetadata[0].partitions) == 2
    console.do("delete-stream", name="life")
    console.do("delete-stream", 404, name="life")


def test_settings_are_changed_and_follow_the_server_again(console, stubs):
    create(stubs, "edited")

    def own():
        return {
            each["name"]: each["value"]
            for each in console.get("stream", name="edited")["settings"]
            if each["own"]
        }

    assert own() == {}
    console.do("edit-stream", name="edited", settings={"retention_max_age": "36h", "min_isr": "1"})
    assert own() == {"retention_max_age": "1d12h", "min_isr": "1"}
    console.do("edit-stream", name="edited", reset={"min_isr": "yes"})
    assert own() == {"retention_max_age": "1d12h"}
    assert "no setting has been changed" in console.post("preview/edit-stream", 400, name="edited")["error"]


def test_a_purge_says_before_what_it_removes(console, stubs):
    create(stubs, "purged")
    for number in range(5):
        publish(stubs, "purged", b"%d" % number)
    preview = console.post("preview/purge-stream", name="purged", before="3")
    assert preview["plan"]["sentences"] == ["Up to 3 messages of stream 'purged' would be removed for good."]
    console.do("purge-stream", name="purged", before="3")
    assert values(stubs, "purged", 2) == [b"3", b"4"]
    console.do("purge-stream", name="purged", everything=True)
    assert console.get("stream", name="purged")["stream"]["messages"] == 0


def test_key_is_erased(console, stubs):
    create(stubs, "people")
    for key in b"ann", b"bob":
        publish(stubs, "people", key, key=key)
    console.do("erase-key", name="people", key="ann")
    assert values(stubs, "people", 1) == [b"bob"]


@pytest.mark.direct_only
def test_a_plan_changes_nothing(console):
    found = console.post("preview/rebalance")
    assert found["plan"] == {"count": 0, "moves": []}


@pytest.mark.direct_only
def test_a_single_server_has_nothing_to_move_or_to_elect(console, stubs):
    name = create(stubs)
    assert console.do("set-replicas", name=name, replicas=1)["done"].startswith("0 partitions")
    assert console.do("rebalance")["done"] == "Nothing has to move"
    assert console.post("preview/rebalance", end=True)["plan"] == {}
    assert console.do("rebalance", end=True)["done"] == "No further moves will start"
    assert console.post("preview/elect")["command"] == "liftbridge cluster elect"
    assert "already have the requested leader" in console.do("elect", stream=name)["done"]


@pytest.mark.direct_only
def test_what_the_cluster_refuses_has_its_reason(console, shared):
    assert "nobody would be left to lead" in console.do("drain", 409, server=shared.server_id)["error"]
    assert "nobody" in console.do("drain", 404, server="nobody")["error"]
    assert "nobody" in console.do("remove", 404, server="nobody")["error"]


@pytest.mark.parametrize(
    ("action", "given", "word"),
    [
        ("create-stream", {}, "name is missing"),
        ("create-stream", {"name": 3}, "not a string"),
        ("create-stream", {"name": "a", "partitions": "many"}, "whole number"),
        ("create-stream", {"name": "a", "partitions": 0}, "between"),
        ("create-stream", {"name": "a", "settings": {"colour": "red"}}, "colour"),
        ("create-stream", {"name": "a", "settings": {"retention_max_age": "7"}}, "duration"),
        ("create-stream", {"name": "a", "settings": {"compression": "zip"}}, "choose"),
        ("create-stream", {"name": "a", "settings": "all"}, "settings"),
        ("create-stream", {"name": "\ud800"}, "Unicode"),
        ("edit-stream", {"name": "a", "reset": {"colour": "yes"}}, "colour"),
        ("purge-stream", {"name": "a", "before": "earliest"}, "neither an offset nor a time"),
        ("purge-stream", {"name": "a", "before": "1M ago"}, "minutes or months"),
        ("edit-stream", {"name": "a", "settings": {"retention_max_age": "3M"}}, "90d for months"),
        ("pause-stream", {"name": "a", "partitions": "all"}, "list"),
        ("drain", {"server": "a", "end": "yes"}, "true nor false"),
    ],
)
def test_bad_arguments_are_named(console, action, given, word):
    for page in ("preview", "do"):
        assert word in console.post(f"{page}/{action}", 400, **given)["error"]


def test_what_is_no_json_object(console):
    for body in (b"[1]", b"{", b"\xff", b"[" * 100_000):
        assert console.http.post("/api/do/delete-stream", content=body).status_code == 400
    assert console.http.post("/api/do/explode", json={}).status_code == 404


@pytest.mark.parametrize("name", OFFERED_SETTINGS)
def test_each_setting_has_a_flag(name):
    examples = {"duration": "1h", "size": "1MB", "number": "2"}
    text = examples.get(OFFERED_SETTINGS[name].kind) or next(iter(choices_of(OFFERED_SETTINGS[name])))
    flag, value = setting_flag(name, text)
    words = ["create", "orders", flag] + ([] if value is None else [value])
    assert getattr(parser_of("stream").parse_args(words), name) == setting(name, text)


@pytest.mark.parametrize(
    ("word", "shown"),
    [
        ("plain", "plain"),
        ("two words", "'two words'"),
        ("a\nb", r"$'a\x0ab'"),
        ("\u202e'", r"$'\xe2\x80\xae\x27'"),
        ("", "''"),
    ],
)
def test_words_stay_on_one_line(word, shown):
    assert quoted(word) == shown


def test_arguments_that_look_like_flags():
    command = CommandLine("stream delete", ("--all",), (("--yes", None),))
    assert command.line(("--server", "a:1")) == "liftbridge stream delete --yes --server a:1 -- --all"


def test_whole_numbers_have_limits():
    for value in (True, "1e3", "٣", 2**70, None):
        with pytest.raises(ApiError):
            ActionArguments({"n": value}).integer("n")
