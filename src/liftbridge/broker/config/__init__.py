"""The configuration of a server.

- `keys.py` declares every key, with its type and default.
- `values.py` parses the types of values.
- `sources.py` reads the YAML file, the environment and the command line.
- `image_defaults.py` adds the defaults of a container image.
- `partition_settings.py` merges the settings of a stream with those of the server.
- `tls.py` loads certificates, and `certificates.py` watches their dates.
"""

from __future__ import annotations

from liftbridge.broker.config.keys import (
    SECRET_VARIABLES,
    ActivityConfig,
    ClusteringConfig,
    Config,
    CursorsConfig,
    GroupsConfig,
    NatsConfig,
    TlsConfig,
    all_keys,
    load,
    namespace_of,
)
from liftbridge.broker.config.values import ConfigError

__all__ = [
    "SECRET_VARIABLES",
    "Config",
    "ConfigError",
    "all_keys",
    "load",
    "namespace_of",
    "ClusteringConfig",
    "TlsConfig",
    "NatsConfig",
    "ActivityConfig",
    "CursorsConfig",
    "GroupsConfig",
]
