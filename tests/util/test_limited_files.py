from pathlib import Path

import pytest

from liftbridge.util.limited_files import read_limited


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
