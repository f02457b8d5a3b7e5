"""An S3 server on loopback: moto, behind a gate at which a test can watch, hold or answer requests.

Its variables name an endpoint, credentials and a metadata service. Without one of them, obstore would ask a
host outside of this machine.
"""

from __future__ import annotations

import os
import socket
import struct
import threading
from datetime import timedelta

from werkzeug.serving import WSGIRequestHandler, make_server
from werkzeug.wrappers import Request, Response

KEY_ID, SECRET, TOKEN = "AKIATESTKEYID", "a/secret+of/the/test", "session-token-of-the-test"
BUCKET = "bucket"


class _Quiet(WSGIRequestHandler):
    def log(self, *arguments):
        pass


def error(status, code, more=""):
    """An answer as S3 gives it."""
    return Response(f"<Error><Code>{code}</Code><Message>no</Message>{more}</Error>", status)


def reset_connection(request):
    """End the connection of a request with a TCP reset, so that its response is lost."""
    connection = request.environ["werkzeug.socket"]
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    # `close` would wait for the server's file objects. Replacing the descriptor closes the socket at once.
    with socket.socket() as unconnected:
        os.dup2(unconnected.fileno(), connection.fileno())


class S3:
    """`gate(request, answer)` returns the response to each request; `answer()` gets that of moto."""

    def __init__(self, tls=None):
        # moto takes a second to import, which every worker would pay during collection.
        from moto.core import DEFAULT_ACCOUNT_ID
        from moto.moto_server.werkzeug_app import create_backend_app
        from moto.s3.models import s3_backends

        self.reset()
        self._app = create_backend_app("s3")
        self._turn = threading.Lock()  # moto checks a condition and writes in two steps
        self._server = make_server("127.0.0.1", 0, self._serve, True, 1, _Quiet, ssl_context=tls)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}"
        self.variables = {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_METADATA_ENDPOINT": self.url,
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_SESSION_TOKEN": TOKEN,
            "AWS_REGION": "us-east-1",
        }
        self._backend = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]

    def __enter__(self):
        self._thread.start()
        if BUCKET not in self._backend.buckets:
            self._backend.create_bucket(BUCKET, "us-east-1")
        return self

    def __exit__(self, *exception):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def reset(self):
        self.gate = lambda request, answer: answer()
        self.requests = []

    def _serve(self, environ, start_response):
        request = Request(environ)
        self.requests.append((request.method, request.path))

        def answer():
            with self._turn:
                return Response.from_app(self._app, environ, buffered=True)

        return self.gate(request, answer)(environ, start_response)

    def _keys(self, url):
        prefix = url.removeprefix(f"s3://{BUCKET}/") + "/"
        keys = self._backend.buckets[BUCKET].keys
        return {name.removeprefix(prefix): keys[name] for name in list(keys) if name.startswith(prefix)}

    def objects(self, url, folder=""):
        """The contents of the objects below s3://bucket/path, by their names there."""
        with self._turn:
            return {
                name: key.value for name, key in sorted(self._keys(url).items()) if name.startswith(folder)
            }

    def put(self, url, name, content):
        with self._turn:
            self._backend.put_object(BUCKET, f"{url.removeprefix(f's3://{BUCKET}/')}/{name}", content)

    def delete(self, url, name):
        with self._turn:
            self._backend.delete_object(BUCKET, f"{url.removeprefix(f's3://{BUCKET}/')}/{name}")

    def age(self, url, seconds):
        """As if so much time had passed since the objects were written."""
        with self._turn:
            for key in self._keys(url).values():
                key.last_modified -= timedelta(seconds=seconds)
