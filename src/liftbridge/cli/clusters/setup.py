"""`liftbridge cluster init`, `add-host` and `renew`: write the files of a secure cluster (`admin/setup`).

They connect to no server, and print what the operator has to do next. `init` saves a context for the first
administrator. It replaces no context of another cluster, and selects the new one only if none is in use,
because scripts may rely on the current one.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from liftbridge.admin import context_file
from liftbridge.admin.context_file import ConnectionContext, SavedConnectionContexts
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.setup.plan import (
    ADMIN_FOLDER,
    DEFAULT_NAMESPACE,
    ClusterPlan,
    Host,
    checked_address,
    checked_nats_url,
    hosts_of,
)
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import add_json, completes, run_local

_HOST = "[NAME=]HOST"
_HOST_HELP = "name or IP address at which others reach the machine; NAME defaults to its first part"


def add_actions(actions: argparse._SubParsersAction[CommandParser]) -> None:
    init = actions.add_parser(
        "init", help="write the configuration, keys and secrets of a new secure cluster"
    )
    init.add_argument("hosts", nargs="+", metavar=_HOST, help=_HOST_HELP)
    _add_common(init, _init, "private key of --ca-cert; it is not copied")
    _add_file(
        init, "--ca-cert", "sign with this CA; the file has its chain up to the root (default: a new CA)"
    )
    _add_tls_name(init)
    init.add_argument(
        "--nats-servers",
        metavar="URL[,URL...]",
        action="extend",
        type=argument(lambda text: list(map(checked_nats_url, text.split(",")))),
        default=[],
        help="use these NATS servers, with TLS unless a URL has nats:// (default: embedded NATS)",
    )
    _add_file(init, "--nats-ca", "CA of these NATS servers (default: the system's)")
    init.add_argument(
        "--namespace",
        metavar="NAME",
        default=DEFAULT_NAMESPACE,
        help=f"separates clusters that share one NATS (default: {DEFAULT_NAMESPACE})",
    )
    data_dir = init.add_argument(
        "--data-dir",
        metavar="DIR",
        default=ClusterPlan.data_dir,
        help="data directory on the hosts (default: data, in each host's folder)",
    )
    completes(data_dir, "file")
    init.add_argument(
        "--context", metavar="NAME", help="name of the administrator's context (default: that of the folder)"
    )

    moved = "private key of the CA (default: where it was for `init`)"
    add_host = actions.add_parser("add-host", help="write the folder of one more host")
    add_host.add_argument("host", metavar=_HOST, help=_HOST_HELP)
    _add_common(add_host, _add_host, moved)

    renew = actions.add_parser("renew", help="write a new certificate for each host")
    _add_common(renew, _renew, moved)
    _add_tls_name(renew)


def _add_file(action: argparse.ArgumentParser, flag: str, text: str) -> None:
    completes(action.add_argument(flag, metavar="FILE", type=Path, help=text), "file")


def _add_tls_name(action: argparse.ArgumentParser) -> None:
    action.add_argument(
        "--tls-name",
        metavar="HOST",
        action="append",
        type=argument(checked_address),
        default=[],
        help="add this name to all certificates, such as that of a load balancer; may be repeated",
    )


def _add_common(
    action: argparse.ArgumentParser, work: Callable[[argparse.Namespace, CommandOutput], None], key_help: str
) -> None:
    out = action.add_argument(
        "--out", metavar="DIR", type=Path, required=True, help="the folder of the cluster"
    )
    completes(out, "file")
    _add_file(action, "--ca-key", key_help)
    add_json(action)

    def explained(options: argparse.Namespace) -> None:
        try:
            work(options, CommandOutput(as_json=options.json))
        except ValueError as error:
            raise CommandError(str(error), ExitStatus.USAGE) from error
        except FileExistsError as error:
            text = (
                f"{error.filename} exists, and nothing is overwritten; choose another name or folder. "
                "`cluster add-host` and `cluster renew` change an existing cluster"
            )
            raise CommandError(text, ExitStatus.EXISTS) from error
        except OSError as error:
            text = f"{error.filename or options.out}: {error.strerror or error}; correct that and try again"
            raise CommandError(text) from error

    action.set_defaults(run=lambda options: run_local(options, lambda: explained(options)))


def _init(options: argparse.Namespace, output: CommandOutput) -> None:
    from liftbridge.admin.setup import folder, host_files

    plan = _plan(options)
    out = options.out
    admin = (out / ADMIN_FOLDER).resolve()
    context = ConnectionContext(
        tuple(host.at(host.api_port) for host in plan.hosts),
        ca=str(admin / host_files.CA),
        token_file=str(admin / folder.ADMIN_TOKEN),
    )
    file = context_file.path(os.environ)
    known = context_file.load(file)
    name = _context_name(options, context, known)
    with folder.create(out, plan, options.ca_cert, options.nats_ca):
        known.contexts[name] = context
        known.current = known.current or name
        context_file.save(file, known)

    hosts = [_host_document(out, plan, host) for host in plan.hosts]
    output.document({"hosts": hosts, "admin": str(admin), "context": name, "current": known.current == name})
    kept = "the administrator's token" + ("" if options.ca_cert else " and the CA's key")
    output.line(f"Keep {_shown(out / ADMIN_FOLDER)} to yourself: it has {kept}.")
    if plan.nats_servers:
        output.line(
            f"Add {_shown(out / ADMIN_FOLDER / host_files.NATS_ACCOUNT)} to the `accounts` of each NATS "
            "server, and reload it."
        )
    output.line("Copy each host's folder to it, open these ports, and start the server:")
    for host in plan.hosts:
        output.line(f"  {_start_command(out, plan, host)}")
    if known.current == name:
        output.line(f"Commands now use the context {name}. Wait for the cluster:")
    else:
        output.line(f"Commands still use the context {known.current}. Switch, and wait for the cluster:")
        output.line(f"  liftbridge context use {name}")
    output.line("  liftbridge cluster status --wait")
    if not options.nats_ca and any(url.startswith("nats://") for url in plan.nats_servers):
        output.note("with nats:// and no --nats-ca, passwords and messages may reach NATS without TLS")


def _plan(options: argparse.Namespace) -> ClusterPlan:
    if (options.ca_cert is None) != (options.ca_key is None):
        raise ValueError("your own CA needs both --ca-cert and --ca-key; give both, or neither for a new CA")
    if options.nats_ca and not options.nats_servers:
        raise ValueError("--nats-ca is for the servers in --nats-servers; give both, or neither")
    plan = ClusterPlan(
        hosts_of(options.hosts),
        options.namespace,
        options.data_dir,
        tuple(options.nats_servers),
        tuple(options.tls_name),
    )
    return replace(plan, ca_key=str(options.ca_key.absolute())) if options.ca_key else plan


def _context_name(
    options: argparse.Namespace, context: ConnectionContext, known: SavedConnectionContexts
) -> str:
    """Return the name for a context. That of an earlier attempt in the same folder may be reused."""
    derived = re.sub(r"[^A-Za-z0-9._-]+", "-", options.out.resolve().name).lstrip("._-")[:64]
    name = context_file.check_name(options.context or derived or "cluster")
    if known.contexts.get(name, context).token_file != context.token_file:
        text = f"there is already a context {name}, and nothing is overwritten; name another with --context"
        raise CommandError(text, ExitStatus.EXISTS)
    return name


def _add_host(options: argparse.Namespace, output: CommandOutput) -> None:
    from liftbridge.admin.setup import folder, host_files

    plan, host = folder.add_host(options.out, options.host, options.ca_key)
    output.note(
        f"the host gets the secrets and {host_files.ADMIN_TOKENS} of the other folders here; if you have "
        "edited those files on the hosts, copy them from there"
    )
    output.result(
        f"Copy the folder to the host, open these ports, and start the server, which joins the cluster:\n"
        f"  {_start_command(options.out, plan, host)}\n"
        "`liftbridge cluster rebalance` then gives it a share of the existing streams.",
        _host_document(options.out, plan, host),
    )


def _renew(options: argparse.Namespace, output: CommandOutput) -> None:
    from liftbridge.admin.setup import folder, host_files

    plan, ends = folder.renew(options.out, options.tls_name, options.ca_key)
    written = [options.out / host.name / host_files.CERTIFICATE for host in plan.hosts]
    output.document({"certificates": list(map(str, written)), "expires": f"{ends:%Y-%m-%dT%H:%M:%SZ}"})
    output.line(
        f"The new certificates are valid until {ends:%Y-%m-%d}. Copy each to its host; no restart is needed:"
    )
    for path in written:
        output.line(f"  {_shown(path)}")


def _ports(plan: ClusterPlan, host: Host) -> dict[str, int]:
    embedded = {} if plan.nats_servers else {"nats": host.nats_port, "routes": host.route_port}
    return {"api": host.api_port, "metrics": host.metrics_port, **embedded}


def _host_document(out: Path, plan: ClusterPlan, host: Host) -> dict[str, object]:
    return {
        "server": host.name,
        "host": host.address,
        "folder": str(out / host.name),
        "ports": _ports(plan, host),
    }


def _start_command(out: Path, plan: ClusterPlan, host: Host) -> str:
    from liftbridge.admin.setup.host_files import CONFIG

    ports = ", ".join(f"{purpose} {port}" for purpose, port in _ports(plan, host).items())
    return f"liftbridge --config {_shown(out / host.name / CONFIG)}  # on {host.address}: {ports}"


def _shown(path: Path) -> str:
    return plain(shlex.quote(str(path)))
