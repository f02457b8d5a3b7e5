"""Divides the tests into the suites that `pytest --suite` selects.

`make check` runs "layout", `make test` runs "quick", and `make test-all` runs "quick" and then "extended".

Invariants:
- Each test is in exactly one suite. Without `--suite`, pytest runs whatever it is given.
- The quick suite needs no released version, no browser, and no other language's toolchain.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
# Folders, files and single tests. The longest match decides, and a test that matches nothing is quick.
PATHS = {
    "layout": (
        "native/test_wire_parts.py",
        "support/test_suites.py",
        "system/packaging/test_documented_names.py",
        "system/packaging/test_import_cycles.py",
        "system/packaging/test_tasks_are_contained.py",
        "system/packaging/test_tests_mirror_source.py",
    ),
    "extended": (
        # Tests of whole servers, and of the tools.
        "bench",
        "cli",
        "client",
        "console",
        "planted",
        "sim",
        "support",
        "system",
        "tables",
        "virtual",
        # Unit tests that try every fault or attack.
        "log/test_log_begin_disk.py",
        "log/test_log_compaction_disk.py",
        "log/test_log_errors_everywhere.py",
        "log/test_log_keys_disk.py",
        "log/test_log_kill_everywhere.py",
        "log/test_log_kill9.py",
        "log/test_log_power_loss.py",
        "log/test_log_segment_shift.py",
        "log/test_log_write_ahead_power_loss.py",
        "net/rpc/test_rpc_abuse.py",
        "net/rpc/test_rpc_attacks.py",
    ),
    # Exceptions within those folders, which show each feature at a low cost.
    "quick": (
        "bench/test_bench_commands.py::test_ingest_stores_every_message",
        "cli/access/test_cli_token.py",
        "cli/clusters/test_cli_cluster.py",
        "cli/common",
        "cli/consumers/test_cli_queue.py",
        "cli/logs/test_cli_log_tools.py",
        "cli/messages/test_cli_keyed.py",
        "cli/messages/test_cli_publish.py",
        "cli/messages/test_cli_subscribe.py",
        "cli/servers/test_cli_dev.py",
        "cli/servers/test_cli_sim.py",
        "cli/streams/test_cli_stream_changes.py",
        "cli/streams/test_cli_stream_copy.py",
        "cli/transfer/test_cli_backup.py",
        "cli/transfer/test_cli_mirror.py",
        "cli/transfer/test_object_backups.py::test_second_backup_sends_only_what_is_new",
        "client/groups/test_client_groups.py",
        "client/publish/test_client_batches.py",
        "client/publish/test_client_partitioners.py",
        "client/publish/test_client_publishing.py",
        "client/queues/test_client_queues.py",
        "client/queues/test_client_taskiq.py",
        "client/queues/test_queue_holdings.py",
        "client/tables/test_client_table.py::test_all_readers_get_the_same_rows",
        "client/test_client_calls.py",
        "client/test_client_errors.py",
        "client/test_client_keyed.py",
        "client/test_client_rare_outcomes.py",
        "client/test_client_tracing.py",
        "client/test_sync.py",
        "console/test_console_actions.py",
        "console/test_console_api.py",
        "console/test_console_findings.py",
        "console/test_console_messages.py",
        "system/clients/test_nats_py.py",
        "system/clustering/test_exactly_once.py",
        "system/conformance/test_conformance_retention.py",
        "system/conformance/test_conformance_streams.py",
        "system/conformance/test_conformance_subscribing.py",
        "system/server/test_server_authz.py::test_action_is_denied_until_granted",
        "system/server/test_server_direct.py::test_call_with_many_partitions_keeps_the_order_of_each",
        "system/server/test_server_encryption.py::test_encrypted_messages_are_not_readable_on_disk",
        "system/server/test_server_erasures.py::test_erased_message_is_in_no_file",
        "system/server/test_server_expiry.py",
        "system/server/test_server_filters.py",
        "system/server/test_server_groups.py",
        "system/server/test_server_keys.py",
        "system/server/test_server_memory.py::test_long_correlation_ids_are_refused",
        "system/server/test_server_ordered_queues.py",
        "system/server/test_server_publish.py",
        "system/server/test_server_queues.py",
        "system/server/test_server_quotas.py",
        "system/server/test_server_reflection.py",
        "system/server/test_server_subscribe_batches.py",
        "system/server/test_server_tls.py",
        "system/server/test_server_tokens.py",
        "tables/test_tables_files.py",
        "virtual/test_virtual_broker_removal.py::test_rebalance_to_new_servers_causes_no_client_errors",
        "virtual/test_virtual_departures.py::test_unnoticed_bad_byte_is_repaired_before_the_other_replicas_go",
        "virtual/test_virtual_failover.py::test_leader_is_killed",
        "virtual/test_virtual_features.py",
        "virtual/test_virtual_impairments.py::test_slow_leader_loses_no_message_that_it_has_acked_alone",
        "virtual/test_virtual_nats_cluster.py::test_machine_of_the_leader_dies_with_its_nats_server",
        "virtual/test_virtual_recovery.py::test_replicas_and_min_isr_return_as_servers_join",
        "virtual/test_virtual_retention.py::test_closed_logs_are_opened_only_when_they_are_due",
        "virtual/test_virtual_standby.py::test_successor_fails_before_it_has_replicated_what_it_held",
        "virtual/test_virtual_stub_producers.py::test_leader_fails",
        "virtual/test_virtual_write_ahead.py",
        "virtual/test_virtual_timers.py",
        "virtual/test_virtual_zones.py::test_stream_created_during_an_outage_is_named_and_repaired",
    ),
}
# These move a quick test to the extended suite.
EXTENDED_MARKS = {"slow", "long"}
_SUITE_OF_PATH = {
    TESTS.joinpath(*path.split("::")): suite for suite, paths in PATHS.items() for path in paths
}

selected: str | None = None  # tests/conftest.py sets it from `--suite`


def suite_of(test: Path, marks: Iterable[str] = ()) -> str:
    """Return the suite of a folder, a file or `file / function`, given its marks."""
    suite = next((_SUITE_OF_PATH[path] for path in (test, *test.parents) if path in _SUITE_OF_PATH), "quick")
    return "extended" if suite == "quick" and EXTENDED_MARKS.intersection(marks) else suite


def may_contain(file: Path, suite: str) -> bool:
    """Return whether a file can have tests of a suite, without importing it."""
    paths = [file, *(path for path in _SUITE_OF_PATH if path.parent == file)]
    return any(suite in (suite_of(path), suite_of(path, EXTENDED_MARKS)) for path in paths)


def require_extended(dependency: str) -> None:
    """Fail a test that uses `dependency` in another suite, even if it is installed or cached."""
    if selected not in (None, "extended"):
        pytest.fail(
            f"the {selected} suite must not use {dependency}; "
            "mark the test `long`, or make its file extended in tests/support/suites.py"
        )
