"""Accesses a path in a bucket through the obstore library. All calls block and are thread-safe.

The library takes credentials, region and endpoint from the environment. Its errors quote whole responses,
which may contain credentials, so this module describes each cause in its own words.

Invariants:
- No error contains a secret, either in its message or in its chain of causes.
- An object is written with one request. It thus exists completely or not at all, and no
  partial uploads are left.

Tests: tests/cli/transfer/test_object_store.py.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, urlsplit

from liftbridge.backup.reporting import BackupError, BackupFailureKind

OBJECTS_PER_PAGE = 1000
"""The maximum number of objects in one list response or one delete request."""
MAX_CONCURRENT_REQUESTS = 128
"""How many small objects are sent or fetched at a time. Each takes a thread and a connection."""
# A wrong endpoint must fail fast. Once an endpoint has responded, the longer limits below apply, to allow for
# a restart or a slow network.
_FAIL_FAST_LIMITS = timedelta(seconds=15), {"max_retries": 2, "retry_timeout": timedelta(seconds=10)}
# The library's backoff is random and may stay short, so retries are limited by time and not by count.
_RETRY_LIMITS = timedelta(minutes=5), {"max_retries": 1 << 20, "retry_timeout": timedelta(minutes=3)}
# The pauses before repeating a request after a temporary error that the library does not retry.
_RETRY_PAUSES = 0.1, 0.5, 2.0, 5.0

_T = TypeVar("_T")


class _StorageProviderEnvVarNames(NamedTuple):
    """The environment variables that configure one storage provider."""

    prefix: str
    credentials: str
    endpoints: tuple[str, ...]


_PROVIDERS = {
    "s3": _StorageProviderEnvVarNames(
        "AWS_",
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        ("AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AWS_ENDPOINT_URL_S3"),
    ),
    "gs": _StorageProviderEnvVarNames("GOOGLE_", "GOOGLE_APPLICATION_CREDENTIALS", ("GOOGLE_BASE_URL",)),
    "az": _StorageProviderEnvVarNames(
        "AZURE_",
        "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
    ),
}
_ADDRESS = re.compile(r"([a-z0-9]+)://([A-Za-z0-9][A-Za-z0-9._-]*)(/[^#]*)?(?:#([0-9]{1,10}))?")
_SECRET_NAME = re.compile(r"KEY|SECRET|TOKEN|PASSWORD")


class ObjectStoreError(BackupError):
    """A request to object storage failed. The message names the cause and the remedy."""


class ObjectMissingError(ObjectStoreError):
    """The requested object does not exist."""


class ObjectExistsError(ObjectStoreError):
    """An object with that name already exists."""


class _StorageBusyError(ObjectStoreError):
    """The storage responded that it is temporarily unavailable."""


class _InterruptedRequestError(ObjectStoreError):
    """A request has met a concurrent one, has been too slow, or has lost its connection."""


class ListedObject(NamedTuple):
    """An entry of a listing: the object's size, and its write time in seconds by the storage's clock."""

    size: int
    written: float


@dataclass(frozen=True)
class StorageAddress:
    """A location in object storage: `s3://bucket/path`, or `s3://bucket/path#7` for one backup."""

    scheme: str
    bucket: str
    path: str
    number: int | None

    @classmethod
    def of(cls, url: str) -> StorageAddress:
        """Parse a URL. Raises ObjectStoreError, whose message omits the URL because it may contain a
        password."""
        found = _ADDRESS.fullmatch(url)
        if found is None or found[1] not in _PROVIDERS or "?" in url or not url.isprintable():
            raise ObjectStoreError(
                "the URL must have the form s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. "
                "Credentials and the endpoint belong in the environment, such as AWS_ENDPOINT_URL",
                BackupFailureKind.USAGE,
            )
        path = "/".join(filter(None, (found[3] or "").split("/")))
        if {".", ".."} & set(path.split("/")):
            raise ObjectStoreError(
                "a path in object storage cannot contain . or ..; leave them out", BackupFailureKind.USAGE
            )
        return cls(found[1], found[2], path, None if found[4] is None else int(found[4]))

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.path}".rstrip("/")


class ObjectStore:
    """A client for the objects below one path in a bucket. Its methods raise ObjectStoreError.

    Attributes:
        requests: the number of requests made, not counting the library's retries.
        sent: the bytes of all objects that were written.
    """

    def __init__(self, address: StorageAddress) -> None:
        self.requests = 0
        self.sent = 0
        self._address = address
        self._provider = _PROVIDERS[address.scheme]
        self._lock = threading.Lock()
        self._variables = {
            name: text for name, text in os.environ.items() if name.startswith(self._provider.prefix)
        }
        _check_variables(self._variables, self._provider)
        # If several endpoint variables are set, the last one in `endpoints` wins as the most specific.
        self._endpoint = next(filter(None, map(self._variables.get, self._provider.endpoints[::-1])), "")
        self._hasty = self._open(*_FAIL_FAST_LIMITS)
        self._patient = self._open(*_RETRY_LIMITS)
        self._answered = False

    def __str__(self) -> str:
        return str(self._address)

    def _open(self, timeout: timedelta, retries: Mapping[str, object]) -> Any:
        try:
            from obstore.store import from_url
        except ImportError as error:
            text = f"object storage needs obstore ({error}): run `pip install '.[s3]'` in the repository"
            raise ObjectStoreError(text) from None
        options: dict[str, object] = {"timeout": timeout}
        if self._endpoint.startswith("http://"):
            options["allow_http"] = True
        if bundle := self._variables.get("AWS_CA_BUNDLE"):
            try:
                options["root_certificate"] = Path(bundle).read_bytes()
            except OSError as error:
                text = f"AWS_CA_BUNDLE {bundle}: {error.strerror}; name a PEM file that this user may read"
                raise ObjectStoreError(text, BackupFailureKind.USAGE) from None
        url = f"{self._address.scheme}://{self._address.bucket}/{quote(self._address.path)}"
        return self._call("use", lambda: from_url(url, client_options=options, retry_config=retries))

    def put(self, name: str, data: bytes, *, new: bool = False) -> bool | None:
        """Write an object, and return whether the bucket keeps versions of its objects, or None if unknown.

        With `new`, raises ObjectExistsError if it exists.
        """
        mode = "create" if new else "overwrite"
        result = self._request(
            f"write {name} to", lambda at: at.put(name, data, mode=mode, use_multipart=False)
        )
        with self._lock:
            self.sent += len(data)
        if self._address.scheme == "gs":
            return None  # Google Cloud Storage reports a generation in every bucket
        return result["version"] is not None

    def get(self, name: str, most: int | None = None) -> bytes:
        """Read an object, or its first bytes. Raises ObjectMissingError."""
        options = {} if most is None else {"range": (0, most)}
        return self._request(f"read {name} from", lambda at: bytes(at.get(name, options=options).bytes()))

    def list(self, folder: str) -> dict[str, ListedObject]:
        """Return the objects in and below a folder, keyed by their full names."""

        def listing(at: Any) -> dict[str, ListedObject]:
            return {
                each["path"]: ListedObject(each["size"], each["last_modified"].timestamp())
                for page in at.list(folder, chunk_size=OBJECTS_PER_PAGE)
                for each in page
            }

        found = self._request("list", listing)
        with self._lock:
            self.requests += max(0, len(found) - 1) // OBJECTS_PER_PAGE
        return found

    def delete(self, names: Sequence[str], *, hasty: bool = False) -> None:
        """Delete objects, ignoring missing ones. With `hasty`, do not wait for an unavailable storage."""
        for start in range(0, len(names), OBJECTS_PER_PAGE):
            self._delete_page(names[start : start + OBJECTS_PER_PAGE], hasty)

    def _delete_page(self, names: Sequence[str], hasty: bool) -> None:
        try:
            self._request("delete objects in", lambda at: at.delete(names), hasty)
        except ObjectMissingError:
            # A bulk delete on Google or Azure stops at the first missing object, so delete one by one.
            for name in names if len(names) > 1 else ():
                self._delete_page([name], hasty)

    def _request(self, doing: str, request: Callable[[Any], _T], hasty: bool = False) -> _T:
        with self._lock:
            self.requests += 1
        for pause in _RETRY_PAUSES if self._answered and not hasty else ():
            with suppress(_InterruptedRequestError):
                return self._attempt(doing, request, hasty)
            time.sleep(pause)
        return self._attempt(doing, request, hasty)

    def _attempt(self, doing: str, request: Callable[[Any], _T], hasty: bool) -> _T:
        at = self._patient if self._answered and not hasty else self._hasty
        try:
            result = self._call(doing, lambda: request(at))
        except _StorageBusyError:
            if hasty or at is self._patient:
                raise
            result = self._call(doing, lambda: request(self._patient))  # the endpoint is right, just busy
        self._answered = True
        return result

    def _call(self, doing: str, call: Callable[[], _T]) -> _T:
        from obstore.exceptions import AlreadyExistsError, BaseError

        try:
            return call()
        except (BaseError, OSError, ValueError) as error:
            why, status = self._cause(str(error), deleting=doing.startswith("delete"))
            kind = ObjectStoreError
            if _INTERRUPTED.search(str(error)):
                kind = _InterruptedRequestError
            elif isinstance(error, AlreadyExistsError):
                kind = ObjectExistsError
            elif "status code: 503" in str(error):
                kind = _StorageBusyError
            elif isinstance(error, FileNotFoundError) and not _NO_BUCKET.search(str(error)):
                kind = ObjectMissingError
                why = "there is no such object"
                status = BackupFailureKind.NOT_FOUND
        # Raised outside the handler, so that the library's error does not become its `__context__`.
        raise kind(f"cannot {doing} {self}: {self._without_secrets(why)}", status)

    def _cause(self, text: str, *, deleting: bool) -> tuple[str, BackupFailureKind]:
        """Translate the library's error text into a cause with a remedy, and the kind of failure."""
        provider = self._provider
        endpoint = self._endpoint or "the storage"
        if _NO_CREDENTIALS.search(text):
            advice = f"set {provider.credentials}, or give this machine a role"
            profiles = "; profiles in ~/.aws are not read" if provider.prefix == "AWS_" else ""
            return f"there are no credentials; {advice}{profiles}", BackupFailureKind.DENIED
        if _NO_BUCKET.search(text):
            return (
                f"{endpoint} has no bucket {self._address.bucket!r}; create it first",
                BackupFailureKind.NOT_FOUND,
            )
        if _WRONG_REGION.search(text):
            region = _tag("Region", text) or "that of the bucket"
            return f"the bucket is in another region; set AWS_REGION to {region}", BackupFailureKind.USAGE
        if "(code: AccessDenied)" in text:  # a bulk delete reports per-object errors with status 200
            return (
                f"{endpoint} answers AccessDenied; allow that in the bucket's policy",
                BackupFailureKind.DENIED,
            )
        if answer := re.search(r"status code: (\d{3}[A-Za-z ]*)", text):
            advice, status = self._refusal(text, int(answer[1][:3]))
            if deleting and provider.prefix == "AWS_":
                advice += ". Some storages need AWS_DISABLE_BULK_DELETE=true"
            return f"{endpoint} answers {_tag('Code', text) or answer[1].strip()}{advice}", status
        if "InvalidCertificate" in text:
            name = re.search(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)", text)
            kind = name[1].removesuffix("Context") if name else "unknown"
            cause = _CERTIFICATE_ERRORS.get(kind, f"is refused ({kind}); replace it")
            return f"the certificate of {endpoint} {cause}", BackupFailureKind.DENIED
        if alert := re.search(r"(AlertReceived|PeerIncompatible)\(\s*(\w+)", text):
            advice = "it has to accept TLS 1.2 or 1.3 without a client certificate"
            return f"the TLS handshake with {endpoint} fails ({alert[2]}); {advice}", BackupFailureKind.DENIED
        if "InvalidContentType" in text:
            return (
                f"{endpoint} does not use TLS on this port; write http:// in {provider.endpoints[0]}",
                BackupFailureKind.UNAVAILABLE,
            )
        check = f"check {provider.endpoints[0]}"
        if "HTTP error" in text:
            reasons = re.findall(r'message: "([^"]+)"|(TimedOut|dns error)', text)
            reason = f" ({''.join(reasons[-1])})" if reasons else ""
            proxies = "".join(f", {name}" for name in os.environ if _PROXY.fullmatch(name))
            return (
                f"{endpoint} does not answer{reason}; {check}{proxies}, and the network",
                BackupFailureKind.UNAVAILABLE,
            )
        if "invalid list response" in text:
            return f"{endpoint} is not an object storage service; {check}", BackupFailureKind.UNAVAILABLE
        return f"{text.splitlines()[0]}; check the variables {provider.prefix}*", BackupFailureKind.FAILED

    def _refusal(self, text: str, status: int) -> tuple[str, BackupFailureKind]:
        """Return advice for an HTTP error response, as the end of a sentence, and the kind of failure."""
        code = _tag("Code", text)
        credentials = self._provider.credentials
        if code in _ADVICE:
            return f"; {_ADVICE[code][0]}", _ADVICE[code][1]
        if "Content-MD5" in text or "Object Lock" in text:
            return "; a bucket with Object Lock needs AWS_CHECKSUM_ALGORITHM=SHA256", BackupFailureKind.USAGE
        if code == "AccessDenied":
            return f"; allow that in the bucket's policy, or check {credentials}", BackupFailureKind.DENIED
        if status in (401, 403):
            return f"; check {credentials}", BackupFailureKind.DENIED
        if code:
            return (
                f": {_tag('Message', text)}",
                BackupFailureKind.UNAVAILABLE if status >= 500 else BackupFailureKind.FAILED,
            )
        return (
            f"; check {self._provider.endpoints[0]}, and whether the storage runs",
            BackupFailureKind.UNAVAILABLE,
        )

    def _without_secrets(self, text: str) -> str:
        for name, secret in self._variables.items():
            if _SECRET_NAME.search(name) and not name.endswith("_FILE") and len(secret) >= 8:
                text = text.replace(secret, f"${name}")
        return re.sub(r"(://\S*)\?\S*", r"\1", text)


_PROXY = re.compile(r"(https?|all)_proxy", re.IGNORECASE)
_INTERRUPTED = re.compile(r"<Code>(ConditionalRequestConflict|RequestTimeout)<|kind: ConnectionReset")
_NO_BUCKET = re.compile(r"NoSuchBucket|ContainerNotFound")
_WRONG_REGION = re.compile(r"<Region>|PermanentRedirect|incorrectly configured region|IllegalLocation")
_NO_CREDENTIALS = re.compile(
    r"Missing (AccessKeyId|SecretAccessKey)|/latest/(api/token|meta-data)|/computeMetadata/|/identity/oauth2/"
)
# Keyed by the error names of the library's TLS implementation.
_CERTIFICATE_ERRORS = {
    "UnknownIssuer": (
        "is not signed by a trusted authority; name the authority in AWS_CA_BUNDLE or SSL_CERT_FILE, and let "
        "the storage send its intermediate certificates"
    ),
    "CaUsedAsEndEntity": (
        "is marked as an authority (basicConstraints CA:TRUE), which the certificate of a server must not "
        "be; create it again with `-addext basicConstraints=critical,CA:FALSE`"
    ),
    "NotValidForName": (
        "is not valid for that host name; use a name from its subjectAltName in the endpoint, or add this one"
    ),
    "Expired": "has expired; renew it, or check the clock of this machine",
    "NotValidYet": "is not valid yet; check the clock of this machine",
    "BadSignature": "was not signed by the authority of that name in AWS_CA_BUNDLE; name the right one",
    "InvalidPurpose": "is not meant for servers; issue it with the extended key usage serverAuth",
    "UnsupportedCertVersion": "has version 1 of X.509; issue it again with a subjectAltName",
}
_ADVICE = {
    "ExpiredToken": ("get new credentials, and set AWS_SESSION_TOKEN", BackupFailureKind.DENIED),
    "RequestTimeTooSkewed": ("set the clock of this machine", BackupFailureKind.DENIED),
    "InvalidObjectState": (
        "the object is in an archive: restore it from the archive tier first",
        BackupFailureKind.FAILED,
    ),
    "NotImplemented": (
        "it may lack conditional writes (If-None-Match)",
        BackupFailureKind.FAILED,
    ),
}


def _tag(name: str, text: str) -> str:
    """Return the text of an element in an XML response, or "" if there is none."""
    found = re.search(f"<{name}>([^<]{{1,300}})<", text)
    return found[1] if found else ""


def _check_variables(variables: Mapping[str, str], provider: _StorageProviderEnvVarNames) -> None:
    """Raise ObjectStoreError for an environment variable that obstore would panic on or leak in an error."""
    for name, text in variables.items():
        # Skip the key of a service account: it is a JSON document, with spaces and quotes.
        in_requests = re.search(r"KEY|TOKEN|REGION|ENDPOINT|URL", name) and "SERVICE_ACCOUNT" not in name
        if in_requests and not name.endswith("_FILE") and not re.fullmatch(r"[!#-&(-~]*", text):
            text = f"{name} contains a space, a quote, a line break or another invalid character"
            raise ObjectStoreError(f"{text}; set it again", BackupFailureKind.USAGE)
        if name in provider.endpoints and not _is_endpoint(text):
            text = (
                f"{name} is not an endpoint URL; write https://HOST or http://HOST:PORT, without credentials"
            )
            raise ObjectStoreError(text, BackupFailureKind.USAGE)


def _is_endpoint(text: str) -> bool:
    try:
        return bool(re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w./~-]*)?", text)) and urlsplit(text).port != 0
    except ValueError:
        return False
