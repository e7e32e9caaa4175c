"""Lets a read-modify-write put back the digits of numbers that it has read as floats."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from .values import RawNumber


class StoredNumbers:
    """The stored text of the floats of one read."""

    def __init__(self) -> None:
        # Holding the float keeps its id unique.
        self._texts_by_id: dict[int, tuple[float, str]] = {}
        self._texts_by_value: dict[float, set[str]] = {}
        self._would_change = False

    def parse(self, text: str) -> float:
        """Converts a JSON number to a float, and remembers its text."""
        number = float(text)
        self._texts_by_id[id(number)] = number, text
        self._texts_by_value.setdefault(number, set()).add(text)
        self._would_change |= repr(number) != text
        return number

    def restore(self, value: Any) -> Any:
        """Returns `value` with the stored text in place of each float that came from the read.
        Raises `ValueError` if a copy of a float could stand for several stored numbers."""
        if not self._would_change:
            return value
        try:
            return self._restore(value, set(self._kept_texts(value)))
        except RecursionError as error:
            raise ValueError("the value is nested too deeply for JSON or is circular") from error

    def _kept_texts(self, value: Any) -> Iterator[str]:
        """Yields the text of each float object of the read that is still in `value`."""
        if isinstance(value, (dict, list, tuple)):
            for element in value.values() if isinstance(value, dict) else value:
                yield from self._kept_texts(element)
        elif id(value) in self._texts_by_id:
            yield self._texts_by_id[id(value)][1]

    def _restore(self, value: Any, kept: set[str]) -> Any:
        if isinstance(value, dict):
            return {name: self._restore(element, kept) for name, element in value.items()}
        if isinstance(value, (list, tuple)):
            return [self._restore(element, kept) for element in value]
        if not isinstance(value, float):
            return value
        if id(value) in self._texts_by_id:
            return RawNumber(self._texts_by_id[id(value)][1])
        # A model class may have copied the float, so an equal one stands for one that is missing.
        texts = sorted(self._texts_by_value.get(value, set()) - kept)
        if len({Decimal(text) for text in texts}) > 1:
            raise ValueError(
                f"the stored numbers {texts[0]} and {texts[-1]} are the same float, so nothing was"
                " written: keep the float objects that you received, or use patch()"
            )
        is_rounded = bool(texts) and Decimal(texts[0]) != Decimal(float.__repr__(value))
        return RawNumber(texts[0]) if is_rounded else value
