"""Encryption and compression: clients see plain messages, the disk does not."""

import contextlib
import itertools
import re
from pathlib import Path

import grpc
import pytest
from calls import TIMEOUT, create, drain, publish, publish_many, read, refused, subscribe
from harness import Done, Server, run_command
from rounds import soak

from liftbridge.proto import api_pb2

VARIABLE = "LIFTBRIDGE_ENCRYPTION_KEY"
KEY = "sixteen bytes ok"
OTHER_KEY = "another key of 32 bytes, as text"
MARKER = b"Nobody-May-Read-This"
ON = api_pb2.NullableBool(value=True)
OFF = api_pb2.NullableBool(value=False)


def values(count: int) -> list[bytes]:
    return [MARKER + b"%d" % number for number in range(count)]


def files_with(marker: bytes, directory: Path) -> list[str]:
    """The files of a data directory that contain the marker."""
    files = [path for path in directory.rglob("*") if path.is_file()]
    assert files, f"{directory} is empty"
    found = []
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # a running server renames its temporary files
            if marker in path.read_bytes():
                found.append(path.name)
    return sorted(found)


def publish_marked(api, stream: str, first: int = 0, count: int = 20) -> None:
    """Messages with the marker wherever a publisher can put it."""
    for number in range(first, first + count):
        ack = publish(
            api,
            stream,
            MARKER + b"%d" % number,
            key=b"key-" + MARKER,
            headers={"h-" + MARKER.decode(): b"v-" + MARKER},
        )
        assert ack.offset == number


def check_marked(api, stream: str, count: int = 20) -> None:
    for number, message in enumerate(read(api, stream, count)):
        assert (message.offset, message.value) == (number, MARKER + b"%d" % number)
        assert message.key == b"key-" + MARKER
        assert message.headers["h-" + MARKER.decode()] == b"v-" + MARKER


def make(directory: Path, config: dict | None = None, key: str = KEY) -> Server:
    return Server(directory, config, environment={VARIABLE: key} if key else {VARIABLE: ""})


@pytest.mark.quick
@pytest.mark.soak
@pytest.mark.parametrize(
    ("encrypted", "compression"),
    soak(
        [(True, "none"), (True, "zstd"), (False, "lz4")],
        list(itertools.product([True, False], ["none", "lz4", "zstd"])),
    ),
)
def test_encrypted_messages_are_not_readable_on_disk(tmp_path, encrypted, compression):
    config = {"streams.encryption": encrypted, "streams.compression": compression}
    with make(tmp_path / "server", config) as server:
        api = server.api()
        create(api, "orders")
        publish_marked(api, "orders")
        check_marked(api, "orders")
        while_running = files_with(MARKER, server.data_dir)
        assert server.stop() == 0
        assert bool(while_running) == bool(files_with(MARKER, server.data_dir)) == (not encrypted)
        server.start()
        check_marked(server.api(), "orders")
        assert server.stop() == 0


@pytest.mark.soak
@pytest.mark.parametrize("everywhere", soak([True], [True, False]))
def test_stream_setting_overrides_encryption(tmp_path, everywhere):
    with make(tmp_path / "server", {"streams.encryption": everywhere}) as server:
        api = server.api()
        for name, encryption in (("secret", ON), ("open", OFF)):
            create(api, name, encryption=encryption)
            publish(api, name, name.encode() + MARKER)
            assert read(api, name, 1)[0].value == name.encode() + MARKER
        assert server.stop() == 0
        assert files_with(b"secret" + MARKER, server.data_dir) == []
        assert files_with(b"open" + MARKER, server.data_dir) == ["00000000000000000000.log"]


def test_enabled_encryption_applies_to_new_messages(tmp_path):
    server = make(tmp_path / "server")
    with server:
        create(server.api(), "orders")
        create(server.api(), "empty")
        publish_many(server.api(), "orders", [b"early" + MARKER])
        assert server.stop() == 0
        server.config["streams.encryption"] = True
        for start in range(2):
            server.start()
            for stream, expected in (("orders", [b"early" + MARKER]), ("empty", [])):
                publish(server.api(), stream, b"late" + MARKER)
                expected += [b"late" + MARKER] * (start + 1)
                assert [each.value for each in read(server.api(), stream, len(expected))] == expected
            assert server.stop() == 0
        assert files_with(b"early" + MARKER, server.data_dir) == ["00000000000000000000.log"]
        assert files_with(b"late" + MARKER, server.data_dir) == []
        server.config["streams.encryption"] = False
        server.start()
        publish(server.api(), "orders", b"last" + MARKER)
        assert read(server.api(), "orders", 4)[3].value == b"last" + MARKER
        assert server.stop() == 0


def test_encrypted_stream_survives_kill_9(tmp_path):
    with make(tmp_path / "server", {"streams.encryption": True}) as server:
        create(server.api(), "orders")
        publish_marked(server.api(), "orders")
        server.kill()
        server.start()
        check_marked(server.api(), "orders")
        publish_marked(server.api(), "orders", first=20)
        check_marked(server.api(), "orders", 40)
        assert server.stop() == 0
        assert files_with(MARKER, server.data_dir) == []


def test_master_key_can_be_rotated(tmp_path):
    server = make(tmp_path / "server", {"streams.encryption": True, "streams.segment.max.bytes": 1000})
    with server:
        create(server.api(), "orders", partitions=2)
        publish_marked(server.api(), "orders")
        assert server.stop() == 0
        assert len(list(server.data_dir.rglob("*.log"))) > 4, "rotation is to reach sealed segments too"

        (tmp_path / "old-keys").write_text(KEY + "\n")
        server.environment[VARIABLE] = OTHER_KEY
        server.config["streams.encryption.old.keys.file"] = str(tmp_path / "old-keys")
        server.start()
        check_marked(server.api(), "orders")
        publish_marked(server.api(), "orders", first=20)
        assert server.stop() == 0

        del server.config["streams.encryption.old.keys.file"]
        server.start()
        check_marked(server.api(), "orders", 40)
        assert server.stop() == 0

        server.environment[VARIABLE] = KEY
        server.start()
        with refused(grpc.StatusCode.INTERNAL, "does not have master key"):
            next(server.api().Subscribe(api_pb2.SubscribeRequest(stream="orders"), timeout=TIMEOUT))
        assert server.stop() == 0


@pytest.mark.soak
@pytest.mark.parametrize("key", soak([""], ["", OTHER_KEY]))
def test_only_partitions_without_their_key_are_offline(tmp_path, key):
    server = make(tmp_path / "server")
    with server:
        api = server.api()
        create(api, "secret", encryption=ON)
        create(api, "open")
        publish(api, "secret", b"1")
        publish(api, "open", b"1")
        assert server.stop() == 0

        server.environment[VARIABLE] = key
        server.start()
        api = server.api()
        reason = (
            r"secret/0 is offline: .*\.log: the segment is encrypted, .* does not have master key [0-9a-f]{8}"
        )
        assert re.search(reason, server.log)
        with refused(grpc.StatusCode.INTERNAL, "does not have master key"):
            next(api.Subscribe(api_pb2.SubscribeRequest(stream="secret"), timeout=TIMEOUT))
        with pytest.raises(grpc.RpcError):
            publish(api, "secret", b"2")
        assert publish(api, "open", b"2").offset == 1
        assert [message.value for message in read(api, "open", 2)] == [b"1", b"2"]
        assert server.stop() == 0

        server.environment[VARIABLE] = KEY
        server.start()
        api = server.api()
        assert publish(api, "secret", b"2").offset == 1
        assert [message.value for message in read(api, "secret", 2)] == [b"1", b"2"]
        assert server.stop() == 0


@pytest.mark.soak
@pytest.mark.parametrize("key", soak(["too short"], ["", "too short"]))
def test_encrypted_stream_requires_a_valid_key(tmp_path, key):
    with make(tmp_path / "server", key=key) as server:
        api = server.api()
        with refused(grpc.StatusCode.FAILED_PRECONDITION, "invalid AES key size"):
            create(api, "secret", encryption=ON)
        create(api, "open", encryption=OFF)
        metadata = api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=TIMEOUT)
        assert [stream.name for stream in metadata.streamMetadata] == ["open"]
        assert server.stop() == 0
        assert ("without one no encrypted stream can be created" in server.log) == bool(key)


def test_server_with_encryption_does_not_start_without_a_key(tmp_path):
    server = make(tmp_path / "server", {"streams.encryption": True}, key="too short")
    server.spawn()
    assert server.wait_end() == 1
    server.wait_log("streams.encryption: true needs a master key: LIFTBRIDGE_ENCRYPTION_KEY")
    server.close()


# -- compression --


def size_of_logs(server: Server) -> int:
    return sum(path.stat().st_size for path in server.data_dir.rglob("*.log"))


def test_compression_is_invisible_to_clients(tmp_path):
    sent = [b'{"number":%d,"text":"%s"}' % (number, b"again and " * 30) for number in range(200)]
    streams = {"none": "s0", "lz4": "s1", "zstd": "s2"}
    logs = {}
    # The sizes depend on the batches, so these must not depend on when the messages arrive.
    with make(tmp_path / "server", {"batch.max.time": "20s", "batch.max.messages": len(sent)}) as server:
        api = server.api()
        for compression, stream in streams.items():
            create(api, stream, compression=compression)
            publish_many(api, stream, sent)
            assert [message.value for message in read(api, stream, len(sent))] == sent
            (logs[compression],) = set(server.data_dir.rglob("*.log")) - set(logs.values())
        assert server.stop() == 0
        sizes = {compression: log.stat().st_size for compression, log in logs.items()}

        api = server.start().api()
        for stream in streams.values():
            call = subscribe(api, stream, startPosition="LATEST", reverse=True, stopPosition="STOP_OFFSET")
            assert [message.value for message in drain(call)[0]] == sent[::-1]
        assert server.stop() == 0

    assert sizes["none"] > 3 * sizes["lz4"] > 3 * sizes["zstd"]


def test_compression_can_change_at_each_start(tmp_path):
    server = make(tmp_path / "server")
    sent = []
    with server:
        create(server.api(), "orders")
        server.stop()
        for number, compression in enumerate(["lz4", "none", "zstd"]):
            server.config["streams.compression"] = compression
            server.start()
            sent.append(b"%d" % number * 2000)
            publish(server.api(), "orders", sent[-1])
            assert [message.value for message in read(server.api(), "orders", len(sent))] == sent
            assert server.stop() == 0
        assert size_of_logs(server) < 8000


# -- what a stream may ask for --


def test_unknown_compression_is_named(api):
    for name, value in [
        ("compression", "gzip"),
        ("compression", "LZ4"),
        ("syncPolicy", "sometimes"),
        ("syncPolicy", " "),
    ]:
        for text in (f"{name} must be one of", repr(value)):
            with refused(grpc.StatusCode.INVALID_ARGUMENT, text):
                create(api, "orders", **{name: value})
    assert not api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=TIMEOUT).streamMetadata


def command(server: Server, *arguments: str) -> Done:
    return run_command("stream", *arguments, "--server", server.address, seconds=TIMEOUT)


def test_stream_create_command_sets_encryption_and_compression(tmp_path):
    with make(tmp_path / "server", {"streams.encryption": True}) as server:
        done = command(
            server,
            *("create", "secret", "--subject", "secret", "--compression", "zstd", "--sync-policy", "never"),
        )
        assert (done.status, done.err) == (0, "")
        assert command(server, "create", "open", "--subject", "open", "--no-encryption").status == 0
        for stream in ("secret", "open"):
            publish(server.api(), stream, stream.encode() + MARKER * 500)
            assert read(server.api(), stream, 1)[0].value == stream.encode() + MARKER * 500
        assert server.stop() == 0
        sizes = sorted(path.stat().st_size for path in server.data_dir.rglob("*.log"))
        assert sizes[0] < 5000 < sizes[1]
        assert files_with(b"secret" + MARKER, server.data_dir) == []
        assert files_with(b"open" + MARKER, server.data_dir) == ["00000000000000000000.log"]


def test_stream_create_command_reports_refused_settings(server):
    done = command(server, "create", "secret", "--subject", "secret", "--encryption")
    assert done.status == 1
    assert "invalid AES key size" in done.err
    done = command(server, "create", "secret", "--subject", "secret", "--sync-policy", "often")
    assert done.status == 2
    assert "often" in done.err
