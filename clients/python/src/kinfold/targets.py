"""Connection parameters of endpoints, and HTTP request serialization."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import quote, urlsplit

from .endpoints import bearer, tls_context
from .messages import Attempts, Request, TransportFailure

DEFAULT_PORTS = {"http": 80, "https": 443}
MAX_IDLE = 100
"""Maximum idle connections per endpoint, about the thread count of a busy service."""
MAX_IDLE_SECONDS = 30.0
"""Idle timeout of pooled connections. Nodes and proxies drop connections after about a minute,
sometimes silently. Measured by the wall clock, which keeps advancing while a serverless function or
virtual machine is suspended."""


@dataclass(frozen=True)
class Target:
    host: str
    port: int
    tls: ssl.SSLContext | None
    prefix: str
    """The path prefix of every request."""
    head: str
    """Header lines common to all requests."""

    def message(self, request: Request, attempts: Attempts | None = None) -> bytes:
        """Serializes one attempt. The path must already be encoded and the headers validated."""
        headers = "".join([f"{name}: {value}\r\n" for name, value in request.headers.items()])
        if attempts:
            headers += attempts.head()
        if request.body or request.method in ("PUT", "POST"):
            headers += f"content-length: {len(request.body)}\r\n"
        head = f"{request.method} {self.prefix}{request.path} HTTP/1.1\r\n{self.head}{headers}\r\n"
        return head.encode("ascii") + request.body


def targets(endpoints: Sequence[str], key: str | None, ca: str | None) -> dict[str, Target]:
    """Builds the connection parameters of each endpoint, including authentication and TLS."""
    authorization, context = bearer(key), tls_context(endpoints, ca)
    by_endpoint = {}
    for endpoint in endpoints:
        url = urlsplit(endpoint)
        host = url.hostname or ""
        host = host if host.isascii() else host.encode("idna").decode()
        port = f":{url.port}" if url.port else ""
        head = f"host: {f'[{host}]' if ':' in host else host}{port}\r\n"
        if authorization:
            head += f"authorization: {authorization}\r\n"
        by_endpoint[endpoint] = Target(
            host=host,
            port=url.port or DEFAULT_PORTS[url.scheme],
            tls=context if url.scheme == "https" else None,
            prefix=quote(url.path, safe="/%:@!$&'()*+,;=~"),
            head=head,
        )
    return by_endpoint


def transport_failure(error: BaseException, was_sent: bool) -> TransportFailure:
    """Converts an I/O error to a `TransportFailure`, adding hints for common TLS mistakes."""
    reason = str(error) or type(error).__name__
    if "CERTIFICATE_VERIFY_FAILED" in reason:
        reason += "; pass the cluster's CA certificate as `ca=`"
    elif "WRONG_VERSION_NUMBER" in reason or "RECORD_LAYER_FAILURE" in reason:
        reason += "; the endpoint may not use TLS, try http://"
    return TransportFailure(reason, was_sent)
