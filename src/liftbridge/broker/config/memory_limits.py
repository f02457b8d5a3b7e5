"""Scales the defaults of the server's memory budgets to fit the limit of its container.

The budgets get half of what the server itself leaves of the limit. The other half is for partitions,
connections, keys and the page cache. docs/operations/deployment.md has the formula.

Invariant: a budget that the user has set never changes, and no default grows.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from liftbridge.broker.config.keys import ServerConfig

MIB = 1 << 20
BASE_BYTES = 192 * MIB
"""The interpreter, and the buffers whose size is fixed."""
# Even this fraction of the defaults leaves room for several of the largest requests.
_MIN_SCALE = 1 / 32


def fit_budgets(
    config: ServerConfig, given: Collection[str], memory_limit: float
) -> tuple[ServerConfig, list[str]]:
    """Return the configuration for a limit in bytes, and warnings. `given` has the keys that the user set."""
    budgets = _budgets(config)
    defaults = [key for key in budgets if key not in given]
    default_bytes = sum(budgets[key] for key in defaults)
    available = (memory_limit - BASE_BYTES) / 2 - (sum(budgets.values()) - default_bytes)
    warnings = []
    if defaults and available < default_bytes:
        scale = max(available / default_bytes, _MIN_SCALE)
        for key in defaults:
            config = _with_value(config, key, int(_value(config, key) * scale) // MIB * MIB)
        lowered = ", ".join(f"{key}: {_value(config, key) // MIB}MiB" for key in defaults)
        warnings.append(f"memory is limited to {memory_limit / MIB:.0f} MiB, so the defaults are {lowered}")
    budgets = _budgets(config)
    if (needed := BASE_BYTES + sum(budgets.values())) > memory_limit:
        largest = max(budgets, key=lambda key: budgets[key])
        warnings.append(
            f"memory is limited to {memory_limit / MIB:.0f} MiB, but under load this server may need "
            f"{needed // MIB} MiB and be killed; raise the limit, or lower {largest}"
        )
    return config, warnings


def _budgets(config: ServerConfig) -> dict[str, int]:
    """Return the memory that each budget allows, by its key."""
    streams = config.streams
    compactions = min(streams.cleaner_workers, streams.compact_max_goroutines)
    return {
        "limits.inflight.max.bytes": config.limits.inflight_max_bytes,
        "limits.unsent.max.bytes": config.limits.unsent_max_bytes,
        "streams.read.cache.max.bytes": streams.read_cache_max_bytes,
        "streams.producers.max.bytes": streams.producers_max_bytes,
        "nats.standby.max.bytes": config.nats.standby_max_bytes,
        "cursors.index.max.bytes": config.cursors.index_max_bytes,
        "streams.compact.memory.bytes": compactions * streams.compact_memory_bytes,
    }


def _value(config: ServerConfig, key: str) -> int:
    section, name = key.split(".", 1)
    return int(getattr(getattr(config, section), name.replace(".", "_")))


def _with_value(config: ServerConfig, key: str, value: int) -> ServerConfig:
    section, name = key.split(".", 1)
    return replace(config, **{section: replace(getattr(config, section), **{name.replace(".", "_"): value})})
