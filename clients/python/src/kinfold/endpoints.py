"""Parses and validates endpoints, access keys and TLS settings."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable
from urllib.parse import urlsplit

DEFAULT_ENDPOINT = "http://127.0.0.1:8101"
"""The first node of `kinfold dev`. The CLI has the same default."""


def endpoints(configured: str | Iterable[str] | None) -> tuple[str, ...]:
    """Parses a list or comma-separated string of URLs. Defaults to KINFOLD_ENDPOINT."""
    if configured is None:
        configured = os.environ.get("KINFOLD_ENDPOINT") or DEFAULT_ENDPOINT
    if isinstance(configured, str):
        configured = configured.split(",")
    if not isinstance(configured, Iterable):
        raise TypeError(
            f"invalid endpoint {configured!r}: expected a URL such as {DEFAULT_ENDPOINT}"
        )
    urls = tuple(dict.fromkeys(_endpoint(text) for text in configured))
    if not urls:
        raise ValueError(f"no endpoints given: expected a URL such as {DEFAULT_ENDPOINT}")
    return urls


def _endpoint(text: object) -> str:
    if not isinstance(text, str):
        raise TypeError(f"invalid endpoint {text!r}: expected a URL such as {DEFAULT_ENDPOINT}")
    url = text.strip()
    has_scheme = "://" in url
    if not has_scheme:
        url = f"http://{url}"
    try:
        parts = urlsplit(url)
        is_valid = (
            parts.scheme in ("http", "https")
            and bool(parts.hostname)
            and (parts.port is not None or has_scheme)
            and parts.username is None
            and not any(char in "?#" or char.isspace() for char in url)
        )
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(f"invalid endpoint {text!r}: expected a URL such as {DEFAULT_ENDPOINT}")
    return url.rstrip("/")


def bearer(key: str | None) -> str | None:
    """Returns the `Authorization` value for `key` or KINFOLD_KEY, or None if neither is set."""
    if not isinstance(key, (str, type(None))):
        raise TypeError("invalid access key: expected the format kf_ID_SECRET")
    key = (os.environ.get("KINFOLD_KEY", "") if key is None else key).strip()
    if not key:
        return None
    if not key.startswith("kf_") or not key.isascii() or not key.isprintable():
        raise ValueError("invalid access key: expected the format kf_ID_SECRET")
    return f"Bearer {key}"


def tls_context(endpoints: Iterable[str], ca: str | None) -> ssl.SSLContext | None:
    """Returns a TLS context that trusts `ca`, KINFOLD_CA or the system's certificate authorities,
    in that order of preference. Returns None if no endpoint uses HTTPS."""
    if not any(endpoint.startswith("https:") for endpoint in endpoints):
        return None  # Avoid the cost of loading the system's CA certificates.
    ca = ca or os.environ.get("KINFOLD_CA") or None
    try:
        return ssl.create_default_context(cafile=ca)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"failed to load CA certificates from {ca}: {error}") from error
