"""The texts of the configuration files in a host's folder.

Invariants:
- Paths are relative to the folder, so that it can be copied anywhere.
- server.yaml has no secret, and can be shown to others.
- The files of a host name only the hosts that existed when they were written. That is enough, because NATS
  keeps trying each route, and of any two hosts the later one names the earlier.

Tests: tests/cli/clusters/test_cli_setup.py, tests/system/deploy/test_deploy_hosts.py.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from urllib.parse import quote

from liftbridge.admin.nats_permissions import account_lines, users
from liftbridge.admin.setup.plan import DEFAULT_NAMESPACE, ClusterPlan, Host
from liftbridge.net.nats.server_log import PATIENT_ATTEMPTS

CONFIG = "server.yaml"
CERTIFICATE = "server.pem"
CA = "ca.pem"
SECRET = "cluster-secret"  # noqa: S105
ADMIN_TOKENS = "admin-tokens"
NATS_CONFIG = "nats.conf"
NATS_ACCOUNT = "nats-account.conf"
NATS_PASSWORD = "nats-password"  # noqa: S105
NATS_CA = "nats-ca.pem"

_PLAIN = re.compile(r"(?!null$)[A-Za-z/][A-Za-z0-9/._-]*", re.IGNORECASE)


def server_config(plan: ClusterPlan, host: Host, *, is_founder: bool, has_nats_ca: bool) -> str:
    """Return server.yaml. The founders create the cluster together, and later hosts only join it."""
    clustering = [f"server.id: {_yaml(host.name)}"]
    if plan.namespace != DEFAULT_NAMESPACE:
        clustering.append(f"namespace: {_yaml(plan.namespace)}")
    if is_founder:
        clustering.append(f"raft.bootstrap.peers: {_list(each.name for each in plan.hosts)}")
    if plan.nats_servers:
        nats = [f"servers: {_list(plan.nats_servers)}", *([f"tls.ca: {NATS_CA}"] if has_nats_ca else [])]
    else:
        nats = [f"embedded.config: {NATS_CONFIG}", f"tls.ca: {CA}"]
    indented = "\n  ".join
    return f"""\
# The server {host.name}. docs/reference/configuration.md lists all keys.
base.dir: .  # paths are relative to this file
data.dir: {_yaml(plan.data_dir)}
host: {_yaml(host.address)}  # where clients and the other servers connect
port: {host.api_port}
listen: {_yaml(host.bound(host.api_port))}
clustering:
  {indented(clustering)}
  secret.file: {SECRET}  # the servers recognize each other by it
  tls.ca: {CA}
tls:
  cert: {CERTIFICATE}  # `liftbridge cluster renew` writes a new one, which needs no restart
  key: {CERTIFICATE}
  client.authz.enabled: true  # clients need a token and a grant
  client.authz.tokens: {ADMIN_TOKENS}  # the cluster stores all other tokens
http:  # metrics need a token too
  listen: {_yaml(host.bound(host.metrics_port))}
  authz.enabled: true
nats:
  {indented(nats)}
  user: {_yaml(f"{plan.namespace}-server")}
  password.file: {NATS_PASSWORD}
"""


def nats_config(plan: ClusterPlan, host: Host, password: str) -> str:
    """Return the configuration of a host's embedded NATS server.

    The routes need the servers' password as well as a certificate, because an operator's own CA may also sign
    for others.
    """
    others = [each for each in plan.hosts if each != host]
    login = f"route:{quote(password, safe='')}"
    routes = "".join(f'\n    "nats://{login}@{each.at(each.route_port)}"' for each in others)
    pair = f"cert_file: {CERTIFICATE}, key_file: {CERTIFICATE}"
    return f"""\
# The NATS server that {host.name} runs as a child process. Programs need TLS and a login.
server_name: "{host.name}"
listen: "{host.bound(host.nats_port, "0.0.0.0")}"
client_advertise: "{host.at(host.nats_port)}"
tls {{ {pair} }}
accounts {{ include ./{NATS_ACCOUNT} }}

# Bursts wait here, and a subscriber that is slow for a minute is disconnected.
max_pending: 512MB
write_deadline: "60s"

# The other NATS servers need a certificate and a password. A host that is added later connects by itself.
cluster {{
  name: "{plan.namespace}"
  listen: "{host.bound(host.route_port, "0.0.0.0")}"
  advertise: "{host.at(host.route_port)}"
  tls {{ {pair}, ca_file: {CA} }}
  authorization {{ user: route, password: {json.dumps(password)} }}
  routes: [{routes}
  ]
}}
connect_error_reports: {PATIENT_ATTEMPTS}
reconnect_error_reports: {PATIENT_ATTEMPTS}
"""


def nats_account(namespace: str, passwords: Mapping[str, str]) -> str:
    """Return the NATS account of the cluster, whose streams may record any subject of that account."""
    quoted = {purpose: json.dumps(password) for purpose, password in passwords.items()}
    lines = [
        f"# The account of a Liftbridge cluster. It belongs in `accounts {{ include ./{NATS_ACCOUNT} }}`.",
        "# Grants do not apply here: the publisher writes to all streams, and the reader sees them all.",
        *account_lines(namespace, users(namespace, [">"]), quoted),
    ]
    return "".join(f"{line}\n" for line in lines)


def _yaml(text: str) -> str:
    return text if _PLAIN.fullmatch(text) else json.dumps(text, ensure_ascii=False)


def _list(texts: Iterable[str]) -> str:
    return f"[{', '.join(map(_yaml, texts))}]"
