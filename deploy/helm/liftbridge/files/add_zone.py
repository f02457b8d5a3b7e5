"""Copy the configuration file from the first path to the second, adding the zone of this pod's node."""

import json
import os
import ssl
import sys
from http.client import HTTPSConnection
from pathlib import Path

source, target, account = map(Path, sys.argv[1:])
node = os.environ["NODE_NAME"]
# The default context of Python 3.13 and later refuses the CA certificates of some clusters.
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.load_verify_locations(account / "ca.crt")
host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
api = HTTPSConnection(host, port, timeout=30, context=context)
token = (account / "token").read_text().strip()
api.request("GET", f"/api/v1/nodes/{node}", headers={"Authorization": f"Bearer {token}"})
response = api.getresponse()
if response.status != 200:
    sys.exit(
        f"node {node} cannot be read: {response.reason}; check the cluster role, or unset zones.readNode"
    )
zone = json.load(response)["metadata"].get("labels", {}).get("topology.kubernetes.io/zone")
if not zone:
    sys.exit(f"node {node} has no label topology.kubernetes.io/zone; add it, or unset zones.readNode")
target.write_text(f"{source.read_text()}\nclustering.zone: {json.dumps(zone)}\n")
