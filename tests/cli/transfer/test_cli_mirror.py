"""`liftbridge mirror`, and mirrors in `stream info`."""

from __future__ import annotations

import pytest
from calls import create, publish, until
from cli_support import cli
from harness import Server
from mirroring import column, problem, write_sources

pytestmark = pytest.mark.quick


def test_create_list_and_promote(shared, stubs, tmp_path):
    name = create(stubs, partitions=2)
    publish(stubs, name, b"a")
    config = write_sources(tmp_path / "sources.yaml", eu={"servers": [shared.address]})
    with Server(tmp_path / "target", config) as target:
        assert "has no source 'us'" in cli(target, "mirror", "create", name, "--from", "us", status=1).err
        flags = "--from", shared.address, "--stream", name, "--retention-max-messages", "70"
        done = cli(target, "mirror", "create", "copy", *flags)
        assert done.out == f"stream copy mirrors stream {name} of eu, with 2 partitions and 1 replica\n"
        until(lambda: column(target, "copy", "mirror_lag") == {0: 0, 1: 0})
        # If the message was copied after the last poll of the source, only the next one sets this time.
        until(lambda: all(column(target, "copy", "mirror_time").values()))
        (listed,) = cli(target, "mirror", "list", "--json").documents
        assert (listed["source"], listed["lag"], listed["problem"]) == ("eu", 0, None)
        assert "lag      0, complete until 20" in cli(target, "stream", "info", "copy").out
        write_sources(tmp_path / "sources.yaml", us={"servers": [shared.address]})
        problem(target, "copy", "mirror_refused")
        assert "1 mirror does not copy" in cli(target, "cluster", "status", status=10).out
        cli(target, "cluster", "status", "--wait")
        write_sources(tmp_path / "sources.yaml", eu={"servers": [shared.address]})
        until(lambda: column(target, "copy", "mirror_lag") == {0: 0, 1: 0})
        (promoted,) = cli(target, "mirror", "promote", "copy", "--catch-up", "1m", "--json").documents
        assert [(each["last_offset"], each["missing"]) for each in promoted["partitions"]] == [
            (0, 0),
            (-1, 0),
        ]
        (info,) = cli(target, "stream", "info", "copy", "--json").documents
        assert (info["mirror"], info["settings"]["retention_max_messages"]) == (None, 70)
