"""The configuration of a server.

- `keys.py` declares every key, with its type, default and description.
- `loading.py` combines the sources into a checked `ServerConfig`. `reference.py` lists the keys for the
  manual.
- `security_checks.py` refuses security settings that would have no effect.
- `values.py` parses values.
- `sources.py` reads the YAML file, the environment and the command line.
- `secret_files.py` reads secrets from files, and `image_defaults.py` adds the defaults of a container image.
- `base_directory.py` resolves the relative paths of the file.
- `partition_settings.py` merges the settings of a stream with those of the server.
- `shared_settings.py` lists the settings that all servers of a cluster should share.
- `mirror_sources.py` reads the file that lists the clusters to mirror from.
- `tls.py` loads certificates, and `certificates.py` watches their expiry dates.
"""

from __future__ import annotations

from liftbridge.broker.config.keys import (
    SECRET_VARIABLES,
    ActivityConfig,
    ClusteringConfig,
    CursorsConfig,
    GroupsConfig,
    NatsConfig,
    ServerConfig,
    TlsConfig,
    all_keys,
)
from liftbridge.broker.config.loading import load, namespace_of
from liftbridge.broker.config.values import ConfigError

__all__ = [
    "SECRET_VARIABLES",
    "ServerConfig",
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
