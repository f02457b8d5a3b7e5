"""A server of the Kubernetes API that only has objects to look up, for `helm template --dry-run=server`."""

from __future__ import annotations

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

KINDS = {
    "v1": {
        "Secret": "secrets",
        "Service": "services",
        "ConfigMap": "configmaps",
        "Pod": "pods",
        "Node": "nodes",
    },
    "apps/v1": {"StatefulSet": "statefulsets"},
    "policy/v1": {"PodDisruptionBudget": "poddisruptionbudgets"},
    "networking.k8s.io/v1": {"NetworkPolicy": "networkpolicies"},
}


def _root(version):
    return f"/api/{version}" if "/" not in version else f"/apis/{version}"


def _answers(objects):
    """What the API says, by path."""
    versions = [{"groupVersion": each, "version": "v1"} for each in KINDS if "/" in each]
    groups = [
        {"name": each["groupVersion"].split("/")[0], "versions": [each], "preferredVersion": each}
        for each in versions
    ]
    found = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
    }
    for version, kinds in KINDS.items():
        resources = [
            {"name": name, "kind": kind, "namespaced": True, "verbs": ["get", "list"]}
            for kind, name in kinds.items()
        ]
        found[_root(version)] = {
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": version,
            "resources": resources,
        }
    for each in objects:
        meta = each["metadata"]
        name = KINDS[each["apiVersion"]][each["kind"]]
        scope = f"/namespaces/{meta['namespace']}" if "namespace" in meta else ""
        found[f"{_root(each['apiVersion'])}{scope}/{name}/{meta['name']}"] = each
    return found


@contextmanager
def kubernetes_api(*objects, tls=None, token=None):
    """Run it with these objects, and optionally an SSL context and a required token. Yields its URL."""
    answers = _answers(objects)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            answer = answers.get(self.path.split("?")[0])
            if token and self.headers["Authorization"] != f"Bearer {token}":
                self.send_error(401)
                return
            missing = {
                "kind": "Status",
                "apiVersion": "v1",
                "status": "Failure",
                "reason": "NotFound",
                "code": 404,
            }
            body = json.dumps(answer or missing).encode()
            self.send_response(200 if answer else 404)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *args):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http{'s' if tls else ''}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
