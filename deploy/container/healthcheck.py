"""The health check of the image: exits with status 0 if the server is ready.

The configuration decides where /readyz is, so the server writes the URL to a file.
Loading the configuration here would cost half a second of CPU time for each check.
"""

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

TIMEOUT = 4

try:
    url = urlsplit(Path(os.environ["LIFTBRIDGE_READY_URL_FILE"]).read_text().strip())
    if url.scheme == "https":
        # The certificate is for the names that clients use, and this request carries no secret.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(url.netloc, timeout=TIMEOUT, context=context)
    else:
        connection = HTTPConnection(url.netloc, timeout=TIMEOUT)
    connection.request("GET", url.path)
    response = connection.getresponse()
except OSError as error:
    sys.exit(f"the server does not serve clients: {error}")
if response.status != 200:
    sys.exit(response.read().decode())
