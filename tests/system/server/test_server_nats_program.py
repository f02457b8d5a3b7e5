"""The setting `nats.embedded.program` chooses the embedded NATS server."""

from harness import Server

from liftbridge.net.nats.embedded import find_nats_server


def test_configured_program_is_embedded(tmp_path):
    program = tmp_path / "own nats"
    program.write_text(f'#!/bin/sh\ntouch "$0.used"\nexec "{find_nats_server()}" "$@"\n')
    program.chmod(0o755)
    with Server(tmp_path / "server", {"nats.embedded.program": str(program)}):
        assert (tmp_path / "own nats.used").exists()
