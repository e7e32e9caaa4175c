"""Conversion between Python values and bytes with a content type."""

from __future__ import annotations

import json
import re
import secrets
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any

JSON = "application/json"
DECIMAL = "numbers=decimal"
"""Content type parameter that makes this client decode numbers as `Decimal`. Others ignore it."""
DECIMAL_PATTERN = re.compile(r';\s*(?i:numbers)=(?:decimal|"decimal")\s*(?=;|$)')
"""Matches that parameter in each spelling that RFC 9110 allows."""
TEXT = "text/plain; charset=utf-8"
BYTES = "application/octet-stream"
# The default content type of `curl -d`.
FORM = "application/x-www-form-urlencoded"
PARAMETER = re.compile(r';\s*([^\s;=]+)=(?:"((?:[^"\\]|\\.)*)"|([^\s;]*))')
"""Matches each parameter of a content type, and captures its name and its quoted or plain value."""

UTF8_NAMES = ("utf-8", "utf8")
ASCII_SUPERSET = re.compile(r"us-ascii|iso-8859-.*|windows-125.*")
"""Matches the charsets, other than UTF-8, in which ASCII text has the same bytes."""

FloatParser = Callable[[str], Any]
"""Converts the text of a JSON number that has a fraction or an exponent."""


@dataclass(frozen=True)
class RawNumber:
    """A JSON number that is written with exactly this text."""

    text: str


def _media_type(content_type: str) -> str:
    return content_type.partition(";")[0].strip().lower()


def is_json(content_type: str) -> bool:
    if content_type == JSON:
        return True
    media_type = _media_type(content_type)
    return media_type == JSON or media_type.endswith("+json")


def _charset(content_type: str) -> str:
    """Returns the charset that a content type names, in lower case, or "utf-8" if it names none."""
    if ";" not in content_type:
        return "utf-8"
    for name, quoted, plain in PARAMETER.findall(content_type):
        if name.lower() == "charset":
            return str(quoted or plain).lower()
    return "utf-8"


def _describes(content_type: str, text: bytes) -> bool:
    """Returns whether UTF-8 text means the same in the charset of a content type."""
    charset = _charset(content_type)
    return charset in UTF8_NAMES or bool(ASCII_SUPERSET.fullmatch(charset) and text.isascii())


def _charset_error(content_type: str) -> ValueError:
    return ValueError(
        f"strings and JSON are written as UTF-8, which {content_type!r} does not describe, so"
        " nothing was written: write bytes, or pass a `content_type` with charset=utf-8"
    )


def _label(text: bytes, content_type: str) -> tuple[bytes, str]:
    """Labels UTF-8 text with a content type. Raises if that names a charset that the text lacks."""
    if not _describes(content_type, text):
        raise _charset_error(content_type)
    return text, content_type


def encode(value: object, content_type: str | None = None) -> tuple[bytes, str]:
    """Returns a value's bytes and content type. Anything but strings and bytes becomes JSON."""
    if isinstance(value, str):
        return _label(utf8(value), content_type) if content_type else (utf8(value), TEXT)
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), content_type or BYTES
    if content_type and not is_json(content_type):
        raise TypeError(
            f"cannot encode a {type(value).__name__} as {content_type}: use a JSON content type,"
            " or pass str or bytes"
        )
    text, has_decimals = dump(value)
    content_type = content_type or JSON
    if has_decimals and not DECIMAL_PATTERN.search(content_type):
        content_type += f"; {DECIMAL}"
    return _label(text, content_type)


def encode_like(
    value: object, versions: Sequence[object], content_types: Sequence[str]
) -> tuple[bytes, str]:
    """Encodes the new value of an item whose siblings were read as `versions`. It keeps the content
    type that they all have, if they are of the value's kind."""
    for version, content_type in zip(versions, content_types, strict=True):
        is_encoded_text = _is_bytes(version) and _charset(content_type) not in UTF8_NAMES
        if is_encoded_text and not _is_bytes(value):
            raise _charset_error(content_type)
    # `encode` adds the parameter again if the value still has a `Decimal`.
    stored_types = {DECIMAL_PATTERN.sub("", content_type) for content_type in content_types}
    kinds = {(_is_bytes(version), isinstance(version, str)) for version in (value, *versions)}
    if len(stored_types) != 1 or len(kinds) != 1:
        return encode(value)
    [stored_type] = stored_types
    if is_json(stored_type) and isinstance(value, str):
        return _label(to_json(value), stored_type)
    is_text = isinstance(value, str) and _media_type(stored_type) != FORM
    keeps_type = is_json(stored_type) or is_text or _is_bytes(value)
    return encode(value, stored_type if keeps_type else None)


def _is_bytes(value: object) -> bool:
    return isinstance(value, (bytes, bytearray, memoryview))


def decode(body: bytes, content_type: str, parse_float: FloatParser = float) -> Any:
    """Decodes JSON (including bodies sent by `curl -d`) and UTF-8 text. Returns the raw bytes for
    other content types and charsets, and for bodies that fail to decode."""
    try:
        if is_json(content_type) or _media_type(content_type) == FORM:
            return from_json(body, Decimal if DECIMAL_PATTERN.search(content_type) else parse_float)
        if _media_type(content_type).startswith("text/") and _describes(content_type, body):
            return body.decode()
    except ValueError:
        pass
    return body


def from_json(text: bytes, parse_float: FloatParser = float) -> Any:
    """Parses JSON. If any integer exceeds Python's 4,300-digit limit, all integers become
    `Decimal`."""
    # Without options, `json` reuses one decoder.
    options: dict[str, Any] = {} if parse_float is float else {"parse_float": parse_float}
    try:
        return json.loads(text, **options)
    except json.JSONDecodeError:
        raise
    except ValueError:
        return json.loads(text, parse_int=Decimal, **options)


def with_floats(value: Any) -> Any:
    """Recursively converts each `Decimal` to `float`, except for very long integers."""
    if isinstance(value, dict):
        return {name: with_floats(element) for name, element in value.items()}
    if isinstance(value, list):
        return [with_floats(element) for element in value]
    if isinstance(value, Decimal) and (value.as_tuple().exponent or value.adjusted() < 4_000):
        return float(value)
    return value


def to_json(value: object) -> bytes:
    return dump(value)[0]


def utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"invalid Unicode in {text!r}: unpaired surrogate") from error


_NUMBER_MARKER = "~" + secrets.token_hex(16)
"""Marks strings that hold a number, to be unquoted later. `json` cannot emit raw numbers."""
_DECIMAL_MARKER = _NUMBER_MARKER + "d"
"""Marks those that hold a `Decimal`."""
_MARKED_NUMBER = re.compile(f'"{_NUMBER_MARKER}d?([^"]*)"')

_CONVERTED_KEY = re.compile(r'"(?:[-0-9][-+.e0-9]*|true|false|null)":')
"""Matches each name that `json` may have made from a key that is not a string."""


def _reject_repeated_names(members: list[tuple[str, object]]) -> None:
    if len(dict(members)) < len(members):
        name, _ = Counter(name for name, _ in members).most_common(1)[0]
        raise ValueError(f"two keys of a dict are both {name!r} in JSON: use only string keys")


def _mark_number(value: object) -> object:
    """Converts a `RawNumber` or `Decimal` to a marked string. Raises for any other value."""
    if isinstance(value, RawNumber):
        return _NUMBER_MARKER + value.text
    if not isinstance(value, Decimal):
        return _raise_unserializable(value)
    if not value.is_finite():
        raise ValueError(f"JSON cannot represent {value}")
    digits = str(value)
    # Add an exponent so that an integral `Decimal` is not decoded as `int`.
    return _DECIMAL_MARKER + (digits if set(digits) & set(".E") else f"{digits}E0")


_ENCODER = json.JSONEncoder(
    ensure_ascii=False,
    allow_nan=False,
    check_circular=False,
    separators=(",", ":"),
    default=_mark_number,
)


def dump(value: object) -> tuple[bytes, bool]:
    """Returns the value as JSON, and whether it contains a `Decimal`."""
    try:
        text = _ENCODER.encode(value)
    except RecursionError as error:
        raise ValueError("the value is nested too deeply for JSON or is circular") from error
    names = _CONVERTED_KEY.findall(text)
    if names and len(set(names)) < len(names):
        json.loads(text, object_pairs_hook=_reject_repeated_names, parse_int=str, parse_float=str)
    # A search for one character is many times faster than one for the whole marker.
    if _NUMBER_MARKER[0] not in text or _NUMBER_MARKER not in text:
        return utf8(text), False
    return utf8(_MARKED_NUMBER.sub(r"\1", text)), _DECIMAL_MARKER in text


def _raise_unserializable(value: object) -> object:
    kind = type(value).__name__
    if isinstance(value, (date, datetime, time)):
        hint = "convert it with .isoformat()"
    elif isinstance(value, (set, frozenset)):
        hint = "convert it to a list with sorted(…)"
    elif isinstance(value, Coroutine):
        hint = "`await` it first; update() requires synchronous functions"
    elif hasattr(value, "versions"):
        hint = "write its `.value`"
    elif isinstance(value, bytes):
        hint = "encode it as a string, or store the bytes as the whole value"
    else:
        hint = "convert it to a string, number, list or dict"
    raise TypeError(f"{kind} is not JSON serializable ({value!r}): {hint}")
