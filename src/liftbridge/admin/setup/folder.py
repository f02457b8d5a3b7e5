"""The operator's folder of a cluster: a subfolder for each host, and `admin`, which stays with the operator.

Invariants:
- Only the owner can read a new file, and git ignores it. A file that is replaced keeps its owner and group.
- No host's folder has the CA's key or the administrator's token.
- `create` and `add_host` replace no file of a host, and leave nothing behind if they fail. `renew` replaces
  only certificates. Each shares a file with its key, so that a server never sees half of a pair.

All functions raise OSError and ValueError.

Tests: tests/cli/clusters/test_cli_setup.py.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import yaml

from liftbridge.admin.setup import host_files as files
from liftbridge.admin.setup.authority import CertificateAuthority, pem_of, read_certificates
from liftbridge.admin.setup.plan import (
    ADMIN_FOLDER,
    ClusterPlan,
    Host,
    checked_address,
    checked_nats_url,
    hosts_of,
)
from liftbridge.protocol import token_file
from liftbridge.util.durable_files import make_directory, replace_file, replace_secret, sync_directory
from liftbridge.util.limited_files import read_text
from liftbridge.util.private_files import try_lock

ADMIN = "admin"
ADMIN_TOKEN = "admin.token"  # noqa: S105
PLAN = "setup.yaml"
_MAX_FILE_BYTES = 1 << 20
_IGNORED_BY_GIT = {".gitignore": "# This folder has keys and passwords.\n*\n"}
_PLAN_HEADING = """\
# What `liftbridge cluster add-host` and `renew` need to know. Keep this folder, and copy it to no host.
# To administer the cluster from another machine, copy only ca.pem and admin.token there, and run:
#   liftbridge context save NAME --server HOST:9292 --tls-ca ca.pem --token-file admin.token
"""

Folders = Mapping[str, Mapping[str, str]]


@contextmanager
def create(
    out: Path, plan: ClusterPlan, ca_certificates: Path | None, nats_ca: Path | None
) -> Iterator[None]:
    """Write the folders of a new cluster, and remove them again if the block fails.

    With `ca_certificates`, `plan.ca_key` is the key of the operator's own CA, which is not copied.
    """
    if ca_certificates is None:
        authority = CertificateAuthority.create()
        admin = {plan.ca_key: authority.key_pem}
    else:
        authority = CertificateAuthority.load(ca_certificates, Path(plan.ca_key))
        admin = {}
    entry, token = token_file.with_token(ADMIN, token_file.NEVER, is_admin=True)
    passwords = {purpose: secrets.token_hex(24) for purpose in ("server", "publisher", "reader")}
    account = {files.NATS_ACCOUNT: files.nats_account(plan.namespace, passwords)}
    shared = {
        files.CA: authority.root_pem,
        files.SECRET: secrets.token_hex(32) + "\n",
        files.ADMIN_TOKENS: f"# The hash of the first administrator's token.\n{entry.line()}",
        files.NATS_PASSWORD: passwords["server"] + "\n",
    }
    (admin if plan.nats_servers else shared).update(account)
    if nats_ca is not None:
        shared[files.NATS_CA] = pem_of(read_certificates(nats_ca))  # without a key that the file may have
    admin |= {files.CA: authority.chain_pem, ADMIN_TOKEN: token + "\n", PLAN: _plan_text(plan)}
    hosts = {host.name: _host_folder(plan, host, authority, shared, is_founder=True) for host in plan.hosts}
    with ExitStack() as undo:
        if not out.exists():
            make_directory(out)
            undo.callback(shutil.rmtree, out)
        _write_new(out, {ADMIN_FOLDER: admin, **hosts}, undo)
        yield
        undo.pop_all()


def add_host(out: Path, text: str, ca_key: Path | None) -> tuple[ClusterPlan, Host]:
    """Write the folder of one more host, with the secrets of an existing one. Return it and the new plan."""
    with _locked_plan(out) as old, ExitStack() as undo:
        plan = replace(old, hosts=hosts_of([*map(str, old.hosts), text]))
        host = plan.hosts[-1]
        shared = _shared_files(out, old)
        folder = _host_folder(plan, host, _authority(out, plan, ca_key), shared, is_founder=False)
        _write_new(out, {host.name: folder}, undo)
        replace_secret(out / ADMIN_FOLDER / PLAN, _plan_text(plan))
        undo.pop_all()
    return plan, host


def renew(out: Path, tls_names: Sequence[str], ca_key: Path | None) -> tuple[ClusterPlan, datetime]:
    """Give each host a new certificate and key, with `tls_names` from now on. Return when they expire."""
    with _locked_plan(out) as old:
        plan = replace(old, tls_names=tuple(dict.fromkeys((*old.tls_names, *tls_names))))
        authority = _authority(out, plan, ca_key)
        issued = {host.name: _certificate(plan, host, authority) for host in plan.hosts}
        if plan != old:
            replace_secret(out / ADMIN_FOLDER / PLAN, _plan_text(plan))
        for name, text in issued.items():
            make_directory(out / name)  # the operator may have moved it to its host
            replace_secret(out / name / files.CERTIFICATE, text)
    return plan, authority.expiry()


def _host_folder(
    plan: ClusterPlan,
    host: Host,
    authority: CertificateAuthority,
    shared: Mapping[str, str],
    *,
    is_founder: bool,
) -> dict[str, str]:
    config = files.server_config(plan, host, is_founder=is_founder, has_nats_ca=files.NATS_CA in shared)
    folder = {**shared, files.CONFIG: config, files.CERTIFICATE: _certificate(plan, host, authority)}
    if not plan.nats_servers:
        folder[files.NATS_CONFIG] = files.nats_config(plan, host, shared[files.NATS_PASSWORD].strip())
    return folder


def _certificate(plan: ClusterPlan, host: Host, authority: CertificateAuthority) -> str:
    heading = f"# The certificate and the private key of {host.name}, until {authority.expiry():%Y-%m-%d}.\n"
    # Servers also try each other at localhost. An operator's own CA may not be allowed to sign that name.
    local = ("localhost", "127.0.0.1") if plan.ca_key == ClusterPlan.ca_key else ()
    return heading + authority.issue(host.name, [host.address, *plan.tls_names, *local])


def _authority(out: Path, plan: ClusterPlan, key: Path | None) -> CertificateAuthority:
    key = key or out / ADMIN_FOLDER / plan.ca_key
    if not key.exists():
        raise ValueError(f"the key of the CA is not in {key}; say where it is with --ca-key")
    return CertificateAuthority.load(out / ADMIN_FOLDER / files.CA, key)


def _shared_files(out: Path, plan: ClusterPlan) -> dict[str, str]:
    """Read the files that all hosts have in common from the first host's folder that is still here."""
    model = next((out / host.name for host in plan.hosts if (out / host.name / files.SECRET).exists()), None)
    if model is None:
        raise ValueError(
            f"{out} has no folder of a host with the cluster's secrets; copy one back, without data"
        )
    names = [files.CA, files.SECRET, files.ADMIN_TOKENS, files.NATS_PASSWORD]
    if not plan.nats_servers:
        names.append(files.NATS_ACCOUNT)
    elif (model / files.NATS_CA).exists():
        names.append(files.NATS_CA)
    return {name: read_text(model / name, _MAX_FILE_BYTES) for name in names}


def _write_new(out: Path, folders: Folders, undo: ExitStack) -> None:
    for name, contents in folders.items():
        (out / name).mkdir(mode=0o700)
        undo.callback(shutil.rmtree, out / name)
        for file, text in {**_IGNORED_BY_GIT, **contents}.items():
            replace_file(out / name / file, text.encode())
    sync_directory(out)


def _plan_text(plan: ClusterPlan) -> str:
    document = {
        "hosts": list(map(str, plan.hosts)),
        "namespace": plan.namespace,
        "data-dir": plan.data_dir,
        "nats-servers": list(plan.nats_servers),
        "tls-names": list(plan.tls_names),
        "ca-key": plan.ca_key,
    }
    return _PLAN_HEADING + yaml.safe_dump(document, sort_keys=False, allow_unicode=True)


@contextmanager
def _locked_plan(out: Path) -> Iterator[ClusterPlan]:
    """Read the plan, and keep other commands from changing the folder during the block."""
    file = out / ADMIN_FOLDER / PLAN
    if not file.exists():
        raise ValueError(
            f"there is no {file}; name the folder that `liftbridge cluster init` wrote with --out"
        )
    descriptor = os.open(file.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not try_lock(descriptor):
            raise OSError(errno.EBUSY, "another command is changing it", str(out))
        yield _read_plan(file)
    finally:
        os.close(descriptor)


def _read_plan(file: Path) -> ClusterPlan:
    try:
        # This loader leaves each value a text.
        document = yaml.load(read_text(file, _MAX_FILE_BYTES), yaml.BaseLoader)  # noqa: S506
        lists = [document.pop(key) for key in ("hosts", "nats-servers", "tls-names")]
        texts = [document.pop(key) for key in ("namespace", "data-dir", "ca-key")]
        is_valid = (
            not document
            and all(isinstance(each, list) for each in lists)
            and all(isinstance(text, str) for each in (texts, *lists) for text in each)
        )
    except (yaml.YAMLError, RecursionError, AttributeError, KeyError, TypeError):
        is_valid = False
    if not is_valid:
        raise ValueError(
            f"{file} does not have the keys that `liftbridge cluster init` wrote; undo the change"
        )
    (hosts, urls, names), (namespace, data_dir, ca_key) = lists, texts
    try:
        nats_servers, tls_names = tuple(map(checked_nats_url, urls)), tuple(map(checked_address, names))
        return ClusterPlan(hosts_of(hosts), namespace, data_dir, nats_servers, tls_names, ca_key)
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None
