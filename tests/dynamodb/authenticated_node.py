"""A single node with authentication on, and signed requests for it."""

import subprocess
import zlib
from contextlib import closing, suppress
from http.client import HTTPConnection
from urllib.parse import urlsplit

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from cluster import BINARY, MODULE_CACHE, WAIT_TIMEOUT, free_ports

from helpers import http, kinfold, wait_until


class AuthenticatedNode:
    def __init__(self, directory):
        self.secret, address = directory / "secret", f"127.0.0.1:{free_ports(1)[0]}"
        self.endpoint = f"http://{address}"
        kinfold("access", "init", self.secret)
        (directory / "node.toml").write_text(
            f'[node]\nname = "a"\nlisten = "{address}"\ndata_dir = "{directory}/data"\n'
            f'[cluster]\npartitions = 4\n[access]\nmode = "enforce"\nsecret_file = "{self.secret}"\n'
        )
        MODULE_CACHE.mkdir(parents=True, exist_ok=True)
        (directory / "data").mkdir()
        (directory / "data/compiled").symlink_to(MODULE_CACHE)
        self.log = directory / "node.log"
        with self.log.open("w") as log:
            command = [BINARY, "serve", "--config", directory / "node.toml"]
            self.node = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until(self.is_ready)

    def is_ready(self):
        assert self.node.poll() is None
        with suppress(OSError):
            return http(f"{self.endpoint}/readyz")[0] == 200

    def access(self, *arguments):
        signed = ("--secret-file", self.secret, "--endpoint", self.endpoint)
        return kinfold("access", *arguments, *signed)

    def key(self, name, permission):
        """Creates an access key. Returns its bearer token and its AWS credentials."""
        token, *lines = self.access("create", name, "--allow", permission, "--aws").split()
        params = dict(line.split("=") for line in lines)
        return token, (params["AWS_ACCESS_KEY_ID"], params["AWS_SECRET_ACCESS_KEY"])


def signed_request(url, credentials, operation, body, headers=None, signer=SigV4Auth):
    """Signs and sends a request body. Unlike an SDK, adds no `Accept-Encoding` and does not decode
    the response. Verifies its checksum, and returns its status, headers and body."""
    headers = {
        "Content-Type": "application/x-amz-json-1.0",
        "X-Amz-Target": f"DynamoDB_20120810.{operation}",
        **(headers or {}),
    }
    request = AWSRequest("POST", url, headers, body)
    signer(Credentials(*credentials), "dynamodb", "local").add_auth(request)
    target = urlsplit(request.url)
    with closing(HTTPConnection(target.netloc, timeout=WAIT_TIMEOUT)) as connection:
        path = target._replace(scheme="", netloc="").geturl()
        connection.putrequest("POST", path, skip_accept_encoding=True)
        for header in [*request.headers.items(), ("Content-Length", len(body))]:
            connection.putheader(*header)
        connection.endheaders(body)
        response = connection.getresponse()
        content = response.read()
    assert response.headers["x-amz-crc32"] == str(zlib.crc32(content)), content[:200]
    return response.status, response.headers, content
