"""Text as editors, Windows and spreadsheets save it, and as people copy it."""

import unicodedata
from pathlib import Path

import pytest

from liftbridge.util.user_text import TextDecodingError, decode, path_in, suspicion, unwrapped

TEXT = "# für die Küche\nname: Zürich\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_unicode_is_decoded_whatever_marks_and_line_ends_it_has(encoding, end):
    assert decode(TEXT.replace("\n", end).encode(encoding)) == TEXT


def test_other_encoding_is_refused_with_line_and_reading():
    for end in ("\n", "\r\n", "\r"):
        data = "a: 1\nname: Zürich\n".replace("\n", end).encode("windows-1252")
        with pytest.raises(
            TextDecodingError, match=r"^line 2 is not UTF-8. .* windows-1252, .* 'name: Zürich'"
        ):
            decode(data)
        with pytest.raises(TextDecodingError) as error:
            decode(data, secret=True)
        assert "rich" not in str(error.value)


def test_comment_may_have_any_encoding():
    assert decode(b"  # f\xfcr\nname: \xc3\xbc", comment="#").splitlines()[1] == "name: ü"
    with pytest.raises(TextDecodingError, match="line 2"):
        decode(b"# f\xfcr\nname: \xfc", comment="#")


@pytest.mark.parametrize(
    ("data", "cause"), [(b"a\nb\0c", "line 2 has a NUL"), (b"\xff\xfea", "UTF-16-LE throughout")]
)
def test_other_bytes_are_no_text(data, cause):
    with pytest.raises(TextDecodingError, match=cause):
        decode(data)


@pytest.mark.parametrize(
    ("value", "clean"),
    [
        ('"/var/lib/logs"', "/var/lib/logs"),
        ("'a b'", "a b"),
        ("\u201ea\u201c", "a"),
        ("\u201ca\u201d", "a"),
        ("\u200ea\u00a0\ufeff", "a"),
        ('" a "', "a"),
        ('"a" or "b"', '"a" or "b"'),
        ('"a', '"a'),
        ("\"a'", "\"a'"),
        ('"', '"'),
        ("don't", "don't"),
        ("", ""),
    ],
)
def test_quotes_and_blanks_around_a_value_are_removed(value, clean):
    assert unwrapped(value) == clean


def test_path_may_begin_with_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert path_in("~/logs") == path_in(' "~/logs" ') == tmp_path / "home" / "logs"
    assert path_in("a~b") == Path("a~b")
    with pytest.raises(ValueError, match=r"home directory.*write the whole path"):
        path_in("~nobody-has-this-name/x")


@pytest.mark.parametrize("name", ["~/logs", '"logs"'])
def test_folder_that_has_exactly_the_written_name_is_found(tmp_path, monkeypatch, name):
    """Released versions created such folders."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir(parents=True)
    assert path_in(name) == Path(name)


def test_path_is_found_in_either_form_of_accents(tmp_path):
    for form, other in (("NFC", "NFD"), ("NFD", "NFC")):
        there = tmp_path / unicodedata.normalize(form, f"{form}-Küche")
        there.touch()
        assert path_in(unicodedata.normalize(other, str(there))) == there


@pytest.mark.parametrize(
    ("value", "word"),
    [
        ("${SECRET}", "variable"),
        ("$SECRET", "variable"),
        ("%SECRET%", "variable"),
        ("{{ secret }}", "variable"),
        ('"correct horse"', "quotes"),
        ("\u201ccorrect horse\u201d", "quotes"),
        ("correct horse\u200b", "invisible"),
        ("correct horse ", "spaces"),
        (unicodedata.normalize("NFD", "Küche"), "accents"),
    ],
)
def test_suspicion_names_the_cause_and_hides_the_value(value, word):
    said = suspicion(value)
    assert word in said
    assert value.strip() not in said


@pytest.mark.parametrize(
    "value", ["correct-horse", "a$b", "p%40ss%40", "Küche", "a<b>c", "it's", "", '"', "${"]
)
def test_ordinary_values_raise_no_suspicion(value):
    assert not suspicion(value)
