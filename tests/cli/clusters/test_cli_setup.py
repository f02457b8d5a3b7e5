"""`cluster init`, `add-host` and `renew`: their files and refusals. Servers run in test_deploy_hosts.py."""

import json
import os
import shutil
import stat
import subprocess
from datetime import datetime, timedelta, timezone

import pytest
import trustme
from cli_support import cli
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from liftbridge.broker.config import load
from liftbridge.net.nats.embedded import find_nats_server

HOSTS = ("logs-1", "logs-2.example.org", "no=10.0.0.3")
LOCAL = ("localhost", "127.0.0.1")


@pytest.fixture
def out(tmp_path):
    return tmp_path / "my cluster"


@pytest.fixture
def run(tmp_path, out):
    def run(action, *arguments, status=0, out=out):
        return cli(
            None, "cluster", action, *map(str, arguments), "--out", str(out), status=status, home=tmp_path
        )

    return run


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def config_of(folder):
    return load(str(folder / "server.yaml"), {}, {})


def certificates_of(folder):
    return x509.load_pem_x509_certificates((folder / "server.pem").read_bytes())


def names_of(folder):
    names = certificates_of(folder)[0].extensions.get_extension_for_class(x509.SubjectAlternativeName)
    return [str(name.value) for name in names.value]


def contexts(home):
    return json.loads((home / "liftbridge" / "contexts.json").read_text())


def test_folders_are_private_and_work_wherever_they_are_copied(run, out, tmp_path):
    run("init", *HOSTS)
    assert {stat.S_IMODE(path.stat().st_mode) for path in (out, *out.rglob("*"))} == {0o600, 0o700}
    kept = [(out / "admin" / name).read_text().strip() for name in ("ca.key", "admin.token")]
    for name, address in (("logs-1", "logs-1"), ("logs-2", "logs-2.example.org"), ("no", "10.0.0.3")):
        copy = shutil.move(out / name, tmp_path / f"on {name}")
        config = config_of(copy)
        assert (config.clustering.server_id, config.host, config.warnings) == (name, address, ())
        assert config.clustering.raft_bootstrap_peers == ("logs-1", "logs-2", "no")
        assert (config.data_dir, names_of(copy)) == (copy / "data", [address, *LOCAL])
        assert not any(secret in text for secret in kept for text in contents(copy).values())
        assert config.clustering.secret not in (copy / "server.yaml").read_text()
        subprocess.run(
            [find_nats_server(), "-t", "-c", "nats.conf"], cwd=copy, check=True, capture_output=True
        )


def test_git_ignores_the_secrets_also_in_an_existing_folder(run, out):
    out.mkdir()
    (out / "cluster.yaml").touch()
    subprocess.run(["git", "init", "--quiet"], cwd=out, check=True)
    run("init", "a")
    run("add-host", "b")
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=out) == b"?? cluster.yaml\n"


def test_thirty_servers_on_one_machine_have_distinct_ports(run):
    (document,) = run("init", *(f"s{number}=localhost" for number in range(30)), "--json").documents
    assert len({port for host in document["hosts"] for port in host["ports"].values()}) == 120


def test_nothing_is_overwritten_or_left_behind(run, out, tmp_path):
    run("init", "a", "b")
    (out / "c").mkdir()
    before = contents(tmp_path)
    assert "nothing is overwritten" in run("init", "a", "b", status=4).err
    assert "nothing is overwritten" in run("add-host", "c", status=4).err
    assert "already a server A" in run("add-host", "A=other", status=2).err
    assert "--context" in run("init", "a", out=tmp_path / "other" / out.name, status=4).err
    assert contents(tmp_path) == before
    (tmp_path / "half" / "b").mkdir(parents=True)
    run("init", "a", "b", out=tmp_path / "half", status=4)
    assert [path.name for path in (tmp_path / "half").iterdir()] == ["b"]


def test_context_is_selected_only_if_none_is_in_use(run, out, tmp_path):
    assert "now use the context my-cluster" in run("init", "a", "[fd00::2]").out
    shutil.rmtree(out)
    run("init", "b", "[fd00::2]")
    assert "liftbridge context use second" in run("init", "c", out=tmp_path / "second").out
    saved = contexts(tmp_path)
    assert saved["current"] == "my-cluster"
    assert saved["contexts"]["my-cluster"]["servers"] == ["b:9292", "[fd00::2]:9292"]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["a:9292"], "no port"),
        (["a=b,c=d"], "with spaces"),
        (["../a"], "neither a host name"),
        (["../a=b"], "cannot be the name"),
        (["Admin"], "cannot be the name"),
        (["a.one", "a.two"], "NAME=a.two"),
        (["0.0.0.0"], "cannot connect"),
        (["10.0.0.256"], "neither a host name"),
        (["a", "localhost"], "loopback"),
        ([f"h{number}" for number in range(101)], "1 to 100 hosts"),
        (["a=h", "b=h", "--data-dir", "/var/lib/liftbridge"], "cannot share"),
        (["a", "--namespace", "x.y"], "not a namespace"),
        (["a", "--nats-servers", "nats://user:secret@n"], "has a login"),
        (["a", "--nats-servers", "http://n"], "not a NATS server"),
        (["a", "--nats-ca", "ca.pem"], "give both"),
        (["a", "--ca-cert", "ca.pem"], "give both"),
    ],
)
def test_mistakes_are_refused_before_anything_is_written(run, tmp_path, arguments, said):
    error = run("init", *arguments, status=2).err
    assert said in error and "secret@" not in error
    assert list(tmp_path.iterdir()) == []


def test_added_host_has_the_secrets_and_joins_instead_of_founding(run, out):
    run("init", "a", "b", "--namespace", "007", "--data-dir", "/srv/logs: #1", "--tls-name", "logs.example")
    shutil.rmtree(out / "a")
    before = contents(out / "b")
    run("add-host", "c")
    old, new = config_of(out / "b"), config_of(out / "c")
    assert (new.clustering.secret, new.nats.password) == (old.clustering.secret, old.nats.password)
    assert (new.clustering.namespace, str(new.data_dir)) == ("007", "/srv/logs: #1")
    assert new.clustering.raft_bootstrap_peers == () and names_of(out / "c") == ["c", "logs.example", *LOCAL]
    assert contents(out / "b") == before


def test_renewal_replaces_only_certificates_and_finds_a_moved_key(run, out, tmp_path):
    run("init", "a")
    run("add-host", "b")
    key = shutil.move(out / "admin" / "ca.key", tmp_path / "safe.key")
    before = contents(out)
    assert "--ca-key" in run("renew", status=2).err
    run("renew", "--ca-key", key)
    assert {name for name, text in contents(out).items() if text != before[name]} == {
        "a/server.pem",
        "b/server.pem",
    }
    run("renew", "--ca-key", key, "--tls-name", "10.1.1.1")
    run("renew", "--ca-key", key)
    assert names_of(out / "b") == ["b", "10.1.1.1", *LOCAL]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_renewal_by_root_leaves_certificates_that_the_servers_can_read(run, out):
    run("init", "a", "b", "c")
    files = [out / host / "server.pem" for host in "abc"]
    os.chown(files[0], 65534, 65534)
    os.chown(files[1], 0, 65534)
    files[1].chmod(0o640)
    os.chown(out / "c", 65534, 65534)
    files[2].unlink()
    run("renew")
    assert [(each.st_uid, each.st_gid, stat.S_IMODE(each.st_mode)) for each in map(os.stat, files)] == [
        (65534, 65534, 0o600),
        (0, 65534, 0o640),
        (65534, 65534, 0o600),
    ]


def test_renewal_can_move_to_another_ca(run, out, tmp_path):
    """As docs/operations/security.md describes it."""
    run("init", "a")
    run("init", "a", out=tmp_path / "new")
    new = (tmp_path / "new/admin/ca.pem").read_text()
    with (out / "admin/ca.pem").open("a") as file:
        file.write(new)
    shutil.copy(tmp_path / "new/admin/ca.key", out / "admin")
    run("renew")
    certificates_of(out / "a")[0].verify_directly_issued_by(x509.load_pem_x509_certificate(new.encode()))


@pytest.mark.parametrize("text", ["", "hosts: a", "[", "- a"])
def test_damaged_plan_is_named(run, out, text):
    run("init", "a")
    (out / "admin" / "setup.yaml").write_text(text)
    assert "setup.yaml" in run("renew", status=2).err


def test_existing_nats_gets_an_account_that_stays_with_the_operator(run, out, tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "nats.pem")
    done = run("init", "a", "--nats-servers", "n1,nats://n2:1", "--nats-ca", tmp_path / "nats.pem")
    run("add-host", "b")
    nats = config_of(out / "b").nats
    assert (nats.servers, nats.embedded) == (("tls://n1:4222", "nats://n2:1"), False)
    assert nats.tls_ca.read_text() == (tmp_path / "nats.pem").read_text() and done.err == ""
    assert f'"{nats.user}", password: "{nats.password}"' in (out / "admin/nats-account.conf").read_text()
    assert not (out / "b" / "nats-account.conf").exists()
    assert "without TLS" in run("init", "a", "--nats-servers", "nats://n", out=tmp_path / "plain").err


def own_ca(folder, chain, key):
    (folder / "own.pem").write_bytes(b"".join(chain))
    (folder / "own.key").write_bytes(key)
    return "--ca-cert", folder / "own.pem", "--ca-key", folder / "own.key"


def test_own_intermediate_ca_signs_and_its_key_is_not_copied(run, out, tmp_path):
    root = trustme.CA()
    issuing = root.create_child_ca(key_type=trustme.KeyType.RSA)
    chain, key = (root.cert_pem.bytes(), issuing.cert_pem.bytes()), issuing.private_key_pem.bytes()
    assert "up to the root" in run("init", "a", *own_ca(tmp_path, chain[1:], key), status=2).err
    assert "is not the key" in run("init", "a", *own_ca(tmp_path, chain[:1], key), status=2).err
    run("init", "a", *own_ca(tmp_path, chain, key))
    run("renew")
    assert certificates_of(out / "a")[1:] == [x509.load_pem_x509_certificate(chain[1])]
    assert (out / "a" / "ca.pem").read_bytes() == chain[0] and names_of(out / "a") == ["a"]
    assert not any(key.decode().splitlines()[1] in text for text in contents(out).values())


@pytest.mark.parametrize(
    ("days", "has_usage", "status", "said"),
    [(30, True, 0, ""), (-1, True, 2, "the CA expired"), (30, False, 2, "key usage")],
)
def test_own_ca_limits_the_lifetime_and_has_to_pass_strict_checks(
    run, out, tmp_path, days, has_usage, status, said
):
    key, name = ec.generate_private_key(ec.SECP384R1()), x509.Name.from_rfc4514_string("CN=ours")
    ends = datetime.now(timezone.utc).replace(microsecond=0) + timedelta(days=days)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, ends - timedelta(days=99), ends)
    builder = builder.add_extension(x509.BasicConstraints(True, None), critical=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier(b"not a hash"), critical=False)
    if has_usage:
        builder = builder.add_extension(x509.KeyUsage(*[False] * 5, True, True, False, False), critical=True)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    flags = own_ca(tmp_path, [builder.sign(key, hashes.SHA256()).public_bytes(pem)], private)
    assert said in run("init", "a", *flags, status=status).err
    assert not out.exists() if status else certificates_of(out / "a")[0].not_valid_after_utc == ends
