"""A single node with authentication on, and signed requests for it."""

import zlib
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from urllib.parse import urlsplit

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from cluster import WAIT_TIMEOUT, Cluster

from helpers import kinfold


class AuthenticatedNode(Cluster):
    """Accepts both TLS and plaintext."""

    def __init__(self, directory):
        self.secret, self.log = directory / "secret", directory / "a.log"
        kinfold("access", "init", self.secret)
        kinfold("access", "certificates", "--dir", directory, "127.0.0.1")
        self.ca = directory / "authority.pem"
        self.certificate = directory / "127.0.0.1.pem"
        self.private_key = directory / "127.0.0.1.key"
        access = {"mode": "enforce", "secret_file": str(self.secret)}
        tls = {"certificate": str(self.certificate), "key": str(self.private_key)}
        cluster = {"partitions": 4}
        super().__init__(directory, {}, names="a", cluster=cluster, access=access, tls=tls)
        [self.endpoint] = self.endpoints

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
    connect = HTTPSConnection if target.scheme == "https" else HTTPConnection
    with closing(connect(target.netloc, timeout=WAIT_TIMEOUT)) as connection:
        path = target._replace(scheme="", netloc="").geturl()
        connection.putrequest("POST", path, skip_accept_encoding=True)
        for header in [*request.headers.items(), ("Content-Length", len(body))]:
            connection.putheader(*header)
        connection.endheaders(body)
        response = connection.getresponse()
        content = response.read()
    assert response.headers["x-amz-crc32"] == str(zlib.crc32(content)), content[:200]
    return response.status, response.headers, content
