"""What users are told when object storage cannot be used."""

from __future__ import annotations

import ssl
import sys
import traceback
from datetime import datetime

import pytest
import trustme
from cli_support import NOBODY, cli
from s3_server import KEY_ID, S3, SECRET, TOKEN, error
from werkzeug.wrappers import Response

from liftbridge.backup.objects.store import ObjectStore, ObjectStoreError, StorageAddress
from liftbridge.tables import TableError, table

URL = "s3://bucket/nothing"
# S3 repeats the request in such an answer.
REPEATED = f"<AWSAccessKeyId>{KEY_ID}</AWSAccessKeyId><CanonicalRequest>token:{TOKEN}</CanonicalRequest>"


def refusal(status, url=URL, **variables):
    said = cli(None, "restore", url, "--list", status=status, **variables).err
    assert not [secret for secret in (KEY_ID, SECRET, TOKEN, "hunter2") if secret in said]
    assert len(said.splitlines()) == 1, said
    return said


@pytest.mark.parametrize(
    ("answer", "status", "advice"),
    [
        (error(403, "SignatureDoesNotMatch", REPEATED), 6, "SignatureDoesNotMatch; check AWS_ACCESS_KEY_ID"),
        (error(403, "AccessDenied"), 6, "bucket's policy"),
        (error(400, "ExpiredToken", f"<Token-0>{TOKEN}</Token-0>"), 6, "get new credentials"),
        (error(403, "RequestTimeTooSkewed"), 6, "set the clock"),
        (
            error(400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>"),
            2,
            "AWS_REGION to eu-west-1",
        ),
        (error(400, "InvalidRequest", "Content-MD5 is required"), 2, "AWS_CHECKSUM_ALGORITHM=SHA256"),
        (error(301, "PermanentRedirect"), 2, "another region; set AWS_REGION"),
        (Response(f"<Code>Odd</Code><Message>{TOKEN}?</Message>", 400), 1, "Odd: $AWS_SESSION_TOKEN?"),
        (Response("<html>nginx</html>", 502), 5, "502 Bad Gateway; check AWS_ENDPOINT_URL"),
        (Response("<html><body><p>a console</body></html>", 200), 5, "is not an object storage service"),
    ],
)
def test_answers_of_the_storage_are_explained(s3, answer, status, advice):
    s3.gate = lambda request, _: answer
    assert advice in refusal(status)


def test_wrong_settings_are_explained(s3):
    assert "has no bucket 'other'; create it" in refusal(3, "s3://other/path")
    assert "does not answer (Connection refused)" in refusal(5, AWS_ENDPOINT_URL=f"http://{NOBODY}")
    assert "AWS_ENDPOINT_URL is not an endpoint" in refusal(2, AWS_ENDPOINT_URL=NOBODY)
    assert "without credentials" in refusal(2, AWS_ENDPOINT_URL=f"http://me:hunter2@{NOBODY}")
    assert "AWS_SECRET_ACCESS_KEY contains a space" in refusal(2, AWS_SECRET_ACCESS_KEY=f"{SECRET}\r")
    for url in (
        "s3://me:hunter2@bucket/path",
        "s3://bucket/path?secret=hunter2",
        "ftp://bucket/path",
        "s3://",
    ):
        assert "s3://BUCKET/PATH" in refusal(2, url)


def test_missing_credentials_are_explained(s3, monkeypatch):
    s3.gate = lambda request, _: Response("", 404)  # as the metadata service of a machine without a role
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.delenv(name)
    assert "there are no credentials; set AWS_ACCESS_KEY_ID" in refusal(6)
    assert s3.requests == [("PUT", "/latest/api/token")]


def test_a_private_authority_can_be_named(s3, tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    file = str(tmp_path / "ca.pem")
    authority.cert_pem.write_to_path(file)
    with S3(context) as secured:
        assert "AWS_CA_BUNDLE" in refusal(6, **secured.variables)
        cli(None, "restore", URL, "--list", AWS_CA_BUNDLE=file, **secured.variables)
        assert secured.requests == [("GET", "/bucket")]


@pytest.mark.parametrize(
    ("fault", "cause"),
    [("authority", "CA:FALSE"), ("name", "not valid for that host name"), ("expired", "has expired")],
)
def test_refused_certificate_is_explained(s3, tmp_path, fault, cause):
    authority, context, file = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(str(file))
    if fault == "authority":
        authority.private_key_pem.write_to_path(str(tmp_path / "key.pem"))
        context.load_cert_chain(file, tmp_path / "key.pem")
    elif fault == "name":
        authority.issue_cert("storage.example.org").configure_cert(context)
    else:
        authority.issue_cert("127.0.0.1", not_after=datetime(2001, 1, 1)).configure_cert(context)
    with S3(context) as secured:
        assert cause in refusal(6, AWS_CA_BUNDLE=str(file), **secured.variables)


def test_storage_that_is_unavailable_from_the_start_is_waited_for(s3):
    s3.gate = lambda _, answer: error(503, "ServiceUnavailable") if len(s3.requests) <= 4 else answer()
    cli(None, "restore", URL, "--list")
    assert len(s3.requests) == 5


@pytest.mark.parametrize(("status", "code"), [(409, "ConditionalRequestConflict"), (400, "RequestTimeout")])
def test_write_is_repeated_after_a_temporary_error(s3, status, code):
    store = ObjectStore(StorageAddress.of(f"s3://bucket/{code}"))
    store.list("")
    s3.gate = lambda _, answer: error(status, code) if len(s3.requests) <= 2 else answer()
    store.put("name", b"", new=True)
    assert len(s3.requests) == 3
    assert list(store.list("")) == ["name"]


def test_no_traceback_of_a_program_has_a_secret(s3):
    s3.gate = lambda request, _: error(403, "SignatureDoesNotMatch", REPEATED)
    with pytest.raises(TableError) as caught:
        table("orders", source=URL)
    link = caught.value
    while link is not None:
        assert TOKEN not in "".join(traceback.format_exception(link))
        link = link.__context__


def test_storage_without_bulk_deletion_can_be_used(s3, monkeypatch):
    s3.gate = lambda request, answer: error(403, "AccessDenied") if request.method == "POST" else answer()
    s3.put(URL, "name", b"")
    with pytest.raises(ObjectStoreError, match="AWS_DISABLE_BULK_DELETE=true"):
        ObjectStore(StorageAddress.of(URL)).delete(["name"])
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    ObjectStore(StorageAddress.of(URL)).delete(["name"])
    assert s3.objects(URL) == {}


def test_deletion_of_one_object_may_be_denied(s3):
    denied = "<Error><Key>nothing/name</Key><Code>AccessDenied</Code><Message>no</Message></Error>"
    s3.gate = lambda request, _: Response(f"<DeleteResult>{denied}</DeleteResult>")
    with pytest.raises(ObjectStoreError, match="AccessDenied; allow that"):
        ObjectStore(StorageAddress.of(URL)).delete(["name"])


def test_a_proxy_is_used_and_its_password_is_not_shown(s3):
    cli(None, "restore", URL, "--list", AWS_ENDPOINT_URL=f"http://{NOBODY}", HTTP_PROXY=s3.url)
    assert "HTTP_PROXY" in refusal(5, HTTP_PROXY=f"http://me:hunter2@{NOBODY}")


def test_the_missing_extra_is_named(s3, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(TableError, match=r"pip install '\.\[s3\]'"):
        table("orders", source=URL)


def test_paths_are_taken_as_they_are_written(s3):
    ObjectStore(StorageAddress.of("s3://bucket//März 100%25+/x/")).put("name", b"content")
    assert s3.objects("s3://bucket/März 100%25+/x") == {"name": b"content"}


def test_listing_and_deleting_go_beyond_one_page(s3):
    for number in range(1001):
        s3.put("s3://bucket/many", f"data/{number}", b"")
    store = ObjectStore(StorageAddress.of("s3://bucket/many"))
    names = list(store.list("data"))
    store.delete(names)
    assert (len(names), s3.objects("s3://bucket/many")) == (1001, {})
    assert store.requests == len(s3.requests) == 4
