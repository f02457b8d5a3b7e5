from pathlib import Path

import pytest

from liftbridge.util.limited_files import read_limited, read_text


def test_file_of_maximum_size_is_read(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"12345")
    assert read_limited(path, 5) == b"12345"


def test_larger_file_raises_an_error_with_the_limit(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(bytes(4097))
    with pytest.raises(OSError, match="more than 4,096 bytes") as caught:
        read_limited(path, 4096)
    assert caught.value.filename == str(path)


def test_endless_file_is_not_read_to_its_end():
    with pytest.raises(OSError, match="more than 100 bytes"):
        read_limited(Path("/dev/zero"), 100)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_text_may_have_a_byte_order_mark_and_any_line_ends(tmp_path, encoding, end):
    (tmp_path / "file").write_bytes(f"a: 1{end}{end}name: Zürich{end}".encode(encoding))
    assert read_text(tmp_path / "file", 100) == "a: 1\n\nname: Zürich\n"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("a\r\nZürich".encode("windows-1252"), "line 2 is not UTF-8"),
        (b"\xef\xbb\xbfa\n\n\xdcrich", "line 3 is not UTF-8"),
        *(("Zurich".encode(name), "as UTF-16") for name in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")),
    ],
)
def test_other_encodings_are_refused_without_showing_the_text(tmp_path, data, cause):
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(OSError, match=cause) as error:
        read_text(tmp_path / "file", 100)
    assert "rich" not in error.value.strerror
