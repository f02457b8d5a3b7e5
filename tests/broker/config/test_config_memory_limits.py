"""The defaults of the memory budgets fit the limit of a container."""

import pytest

from liftbridge.broker.config import load

MIB = 1 << 20


def budgets(config):
    return [
        config.limits.inflight_max_bytes,
        config.limits.unsent_max_bytes,
        config.streams.read_cache_max_bytes,
        config.streams.producers_max_bytes,
        config.nats.standby_max_bytes,
        config.cursors.index_max_bytes,
        2 * config.streams.compact_memory_bytes,
    ]


def test_limit_of_the_helm_chart_changes_nothing():
    assert load(None, {}, {}, 4096 * MIB) == load(None, {}, {})


@pytest.mark.parametrize("limit", [384, 512, 1024, 3000])
def test_defaults_take_half_of_what_the_server_leaves(limit):
    config = load(None, {}, {}, limit * MIB)
    assert 0 <= (limit - 192) / 2 - sum(budgets(config)) / MIB < 8  # each is rounded down to MiB
    (warning,) = config.warnings
    assert f"limits.unsent.max.bytes: {config.limits.unsent_max_bytes // MIB}MiB" in warning


def test_other_defaults_make_room_for_a_budget_that_is_set():
    config = load(None, {"limits.unsent.max.bytes": "256MiB"}, {}, 1024 * MIB)
    assert config.limits.unsent_max_bytes == 256 * MIB
    assert sum(budgets(config)) <= 416 * MIB


@pytest.mark.parametrize(("flags", "limit"), [({}, 128), ({"limits.inflight.max.bytes": "1GiB"}, 512)])
def test_budgets_that_cannot_fit_are_reported(flags, limit):
    config = load(None, flags, {}, limit * MIB)
    assert min(budgets(config)) >= MIB
    assert "raise the limit, or lower limits.inflight.max.bytes" in config.warnings[-1]
