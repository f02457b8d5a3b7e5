"""Parsing of single configuration values, and the errors for invalid ones."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from liftbridge.broker.config import values
from liftbridge.broker.config.values import ConfigError, ConfigValueParser, ListenAddress, Raw, RawConfigValue
from liftbridge.util.quantities import DAY, HOUR, MINUTE, parse_duration, parse_size


def read(kind: ConfigValueParser, raw: Raw) -> object:
    return kind.read("some.key", RawConfigValue(raw, "a file, line 7"))


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("1", 1),
        ("86400", 86_400),
        ("0s", 0),
        ("5ns", 5),
        ("7d", 7 * DAY),
        ("1.5d", 36 * HOUR),
        ("1w2d", 9 * DAY),
        ("-0", 0),
        ("5us", 5_000),
        ("5\u00b5s", 5_000),
        ("5\u03bcs", 5_000),
        ("250ms", 250_000_000),
        ("1.5s", 1_500_000_000),
        (".5s", 500_000_000),
        ("1.s", 1_000_000_000),
        ("1h30m", HOUR + HOUR // 2),
        ("1h15m30.918273645s", HOUR + HOUR // 4 + 30_918_273_645),
        ("168h", 168 * HOUR),
        ("0.3333333333333333333h", 1_199_999_999_999),
        ("1.9ns", 1),
        ("+5s", 5_000_000_000),
        ("7D", 7 * DAY),
        ("1H30M", HOUR + HOUR // 2),
        ("9223372036854775807", 2**63 - 1),
    ],
)
def test_a_duration_is_read_exactly(text: str, nanoseconds: int) -> None:
    assert parse_duration(text, bare=1) == nanoseconds
    assert read(values.duration(1), text) == nanoseconds


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            ".",
            "s",
            ".s",
            "1 h",
            "86_400",
            "1.5",
            "0.1ns",
            "1h 30m",
            "1x",
            "1h2",
            "++1s",
            "+-1s",
            "1e3s",
            "-1s",
            "1,5s",
            "\u0663s",
            "9e99h",
        ),
        *(
            "9223372036854775808",
            "3000000h",
            "1" * 40 + "h",
            "0." + "1" * 40 + "h",
            "true",
            "1h\x00",
            "9e99h",
        ),
    ],
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"some\.key: the value .*a file, line 7.* not accepted.*1h30m"):
        read(values.duration(1), text)


@pytest.mark.parametrize(("text", "hint"), [("3 days", "3d"), ("1h 30m", "1h30m"), ("2 hours 5 min", "2h5m")])
def test_error_for_misspelled_duration_suggests_a_valid_one(text: str, hint: str) -> None:
    with pytest.raises(ConfigError, match=rf"\(write {hint}\)"):
        read(values.duration(1), text)


@pytest.mark.parametrize("number", [1, 604_800, 2_592_000, 604_800_000, MINUTE - 1])
def test_small_number_without_unit_is_rejected_with_a_suggestion(number: int) -> None:
    with pytest.raises(ConfigError, match=f"write {number}s for seconds, {number}ms for milliseconds"):
        read(values.duration(MINUTE), str(number))
    assert read(values.duration(MINUTE), f"{number}ns") == number


def test_large_number_without_unit_is_in_nanoseconds() -> None:
    assert read(values.duration(MINUTE), str(MINUTE)) == MINUTE
    assert read(values.duration(MINUTE), "0") == 0


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("1024", 1024),
        ("1_024", 1024),
        ("0x400", 1024),
        ("10GB", 10**10),
        ("10GiB", 10 << 30),
        ("1.5kib", 1536),
        ("64mb", 64_000_000),
        ("0KB", 0),
        ("2TiB", 2 << 40),
    ],
)
def test_valid_sizes_are_parsed(text: str, number: int) -> None:
    assert parse_size(text) == number
    assert read(values.size(), text) == number


@pytest.mark.parametrize("text", ["", "GB", "10G", "10 GB", "-1GB", "0.0001KB", "1e3", "10GBs", "9000000TiB"])
def test_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"some\.key.*bytes such as .*512MiB.*at least 0"):
        read(values.size(), text)


@given(
    st.lists(
        st.tuples(st.integers(0, 10**6), st.sampled_from(["ns", "us", "ms", "s", "m", "h"])),
        min_size=1,
        max_size=4,
    )
)
def test_parts_of_a_duration_are_added(parts: list[tuple[int, str]]) -> None:
    unit = {"ns": 1, "us": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": HOUR}
    total = sum(number * unit[name] for number, name in parts)
    text = "".join(f"{number}{name}" for number, name in parts)
    if total < 2**63:
        assert parse_duration(text) == total
        assert total == 0 or parse_duration(text) > 0
    else:
        with pytest.raises(ValueError, match="too long"):
            parse_duration(text)


@pytest.mark.parametrize(
    ("text", "number"),
    [("0", 0), ("1", 1), (" 42 ", 42), ("1_000", 1000), ("0x10", 16), ("0o17", 15), ("0b11", 3), ("+7", 7)],
)
def test_valid_integers_are_parsed(text: str, number: int) -> None:
    assert read(values.integer(), text) == number


@pytest.mark.parametrize(
    "text",
    ["", "1.0", "1e3", "1MB", "010", "ten", "true", "-1", "1 000", "0x", "\u0661", "9" * 5000, str(2**63)],
)
def test_invalid_integer_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"some\.key.*whole number of at least 0"):
        read(values.integer(), text)


def test_integer_error_names_the_bounds() -> None:
    assert read(values.integer(1, 5), "5") == 5
    for outside in ("0", "6"):
        with pytest.raises(ConfigError, match="at least 1 and at most 5"):
            read(values.integer(1, 5), outside)


@pytest.mark.parametrize("text", ["1", "t", "T", "TRUE", "true", "True", "yes", "Yes", "on", "ON", "y"])
def test_true_has_several_spellings(text: str) -> None:
    assert read(values.boolean(), text) is True


@pytest.mark.parametrize("text", ["0", "f", "F", "FALSE", "false", "False", "no", "No", "off", "OFF", "n"])
def test_false_has_several_spellings(text: str) -> None:
    assert read(values.boolean(), text) is False


@pytest.mark.parametrize("raw", ["", "2", "enabled", "-1", ("true",), ()])
def test_invalid_boolean_is_rejected(raw: Raw) -> None:
    with pytest.raises(ConfigError, match="give true or false"):
        read(values.boolean(), raw)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:5050", ListenAddress("127.0.0.1", 5050)),
        ("localhost:0", ListenAddress("localhost", 0)),
        ("[::1]:9292", ListenAddress("::1", 9292)),
        (":9292", ListenAddress("", 9292)),
        ("9292", ListenAddress("127.0.0.1", 9292)),
        ("", None),
    ],
)
def test_valid_listen_addresses_are_parsed(text: str, address: ListenAddress | None) -> None:
    assert read(values.listen_address(), text) == address


@pytest.mark.parametrize(
    "text",
    ["localhost", "localhost:", "localhost:http", "a:b:1", "::1:9292", "h:65536", "h:-1", "u@h:1", "h h:1"],
)
def test_invalid_listen_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="give host:port"):
        read(values.listen_address(), text)


@pytest.mark.parametrize(
    ("raw", "urls"),
    [
        (("nats://a:1", "tls://b:2"), ("nats://a:1", "tls://b:2")),
        ("nats://a:1, nats://b:2", ("nats://a:1", "nats://b:2")),
        ("nats://a:1 nats://b:2", ("nats://a:1", "nats://b:2")),
        ("a:1,b", ("nats://a:1", "nats://b")),
        ("nats://u:p@[::1]:4222", ("nats://u:p@[::1]:4222",)),
    ],
)
def test_valid_nats_servers_are_parsed(raw: Raw, urls: tuple[str, ...]) -> None:
    assert read(values.nats_urls(), raw) == urls


@pytest.mark.parametrize(
    "raw", ["", (), "http://a", "ws://a", "nats://", "nats://a:port", "nats://[a", ("a b",)]
)
def test_invalid_nats_server_is_rejected(raw: Raw) -> None:
    with pytest.raises(ConfigError, match="give a list of NATS servers"):
        read(values.nats_urls(), raw)


@pytest.mark.parametrize(
    "raw",
    [
        "nats://joe:hunter2@a:port",
        "http://joe:hunter2@a",
        ("nats://b", "joe:hunter2@a:x"),
        "tls://joe:hunter2@[",
        "nats://joe:a/hunter2@b",
        "nats://joe:12/hunter2@b",
        "nats://joe:a?b#hunter2@b",
        "nats://joe:a hunter2@b",
        "nats://joe:a@hunter2,b@c:x",
        ("nats://joe:a/hunter2@b", "nats://c"),
        "nats://b:x,nats://joe:a/hunter2@c",
    ],
)
def test_no_error_shows_a_password(raw: Raw) -> None:
    with pytest.raises(ConfigError) as error:
        read(values.nats_urls(), raw)
    assert "hunter2" not in str(error.value)
    with pytest.raises(ConfigError) as error:
        read(values.secret(), "hunter2\x00")
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("text", ["a.b", "a b", "a/b", "a*", ">", "..", "a\tb", "x" * 256, "a\\b"])
def test_names_invalid_in_subjects_or_paths_are_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="give a name"):
        read(values.name(), text)


def test_error_shows_long_values_shortened_on_one_line() -> None:
    with pytest.raises(ConfigError) as error:
        read(values.boolean(), "x\n\x1b[31m" * 1000)
    assert len(str(error.value)) < 300
    assert str(error.value).isprintable()


ALL_KINDS = [
    values.boolean(),
    values.integer(),
    values.size(),
    values.duration(1),
    values.text(),
    values.secret(),
    values.name(),
    values.file_path(),
    values.choice("a", "b"),
    values.listen_address(),
    values.host_name(),
    values.list_of_names(),
    values.nats_urls(),
]


@pytest.mark.parametrize("kind", ALL_KINDS, ids=lambda kind: kind.accepts[:20])
@given(
    raw=st.text()
    | st.lists(st.text(), max_size=3).map(tuple)
    | st.from_regex(r"[-+]?[0-9.]{1,5}[a-z\u00b5]{0,3}")
)
def test_random_text_is_parsed_or_rejected(kind: ConfigValueParser, raw: Raw) -> None:
    try:
        read(kind, raw)
    except ConfigError as error:
        assert "some.key" in str(error)
