"""Synchronous handles to tables of the built-in data types.

Concurrent operations are merged. Every operation accepts the options of `Table.put`,
except `content_type` and `replace`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar

from .calls import context_token
from .items import Written, check_cleared
from .keys import Key
from .options import DeleteOptions, OperateOptions, ReadOptions
from .table import Table

if TYPE_CHECKING:
    from typing_extensions import Unpack

View = TypeVar("View")


class DataType(Generic[View]):
    """Base class of the data type handles."""

    _empty: ClassVar[Callable[[], Any]]

    def __init__(self, table: Table) -> None:
        self.table = table
        """The underlying table, for lower-level access such as causal contexts and scans."""

    def get(self, key: Key, **options: Unpack[ReadOptions]) -> View:
        """Returns the value, or an empty collection or 0 if the item does not exist."""
        return self._view(self.table.get(key, **options).value)

    def delete(self, key: Key, **options: Unpack[DeleteOptions]) -> Written:
        """Deletes the item, or with a `context` only what its read returned. Raises `Rejected` with
        the status 409 if that cannot be separated from later writes."""
        return self.table.delete(key, **options)

    def _operate(self, key: Key, operation: object, **options: Unpack[OperateOptions]) -> View:
        # Override an untyped caller's `minimal`: an omitted value would look like an empty one.
        with_value: dict[str, Any] = {**options, "minimal": False}
        return self._view(self.table.operate(key, operation, **with_value).value)

    def _view(self, value: Any) -> View:
        view: View = value or type(self)._empty()
        return view


class Collection(DataType[View]):
    """Base class of carts, counters, sets and maps."""

    def apply(
        self, key: Key, operations: Iterable[Mapping[str, Any]], **options: Unpack[OperateOptions]
    ) -> View:
        """Applies up to 1,000 operations, such as `{"add": "apple", "quantity": 2}`, atomically
        and in order. Returns the new value. One `idempotency_key` covers them all."""
        return self._operate(key, [dict(operation) for operation in operations], **options)

    def clear(self, key: Key, **options: Unpack[OperateOptions]) -> View:
        """Removes all contents, or with a `context` only those that its read returned. Returns what
        remains. Raises `Rejected` with the code `not_deleted` if a cart may have kept a quantity
        that was read."""
        if context_token(options.get("context")) == "":
            # An empty context covers no writes. Omitting it would remove unread contents.
            return self.get(key)
        with_value: dict[str, Any] = {**options, "minimal": False}
        item = self.table.operate(key, {"clear": True}, **with_value)
        return self._view(check_cleared(item).value)


class Cart(Collection[dict[str, int]]):
    """Shopping carts that map products to quantities. Requires the `or-cart` reconciler."""

    _empty = dict

    def add(
        self, key: Key, thing: str, quantity: int = 1, **options: Unpack[OperateOptions]
    ) -> dict[str, int]:
        """Increases a product's quantity and returns the cart."""
        return self._operate(key, {"add": thing, "quantity": quantity}, **options)

    def set(
        self, key: Key, thing: str, quantity: int, **options: Unpack[OperateOptions]
    ) -> dict[str, int]:
        """Sets a product's quantity and returns the cart."""
        return self._operate(key, {"set": thing, "quantity": quantity}, **options)

    def remove(self, key: Key, thing: str, **options: Unpack[OperateOptions]) -> dict[str, int]:
        """Removes a product and returns the cart."""
        return self._operate(key, {"remove": thing}, **options)


class Counter(Collection[int]):
    """Integer counters. Requires the `pn-counter` reconciler, or `counter` in a strict table."""

    _empty = int

    def add(self, key: Key, number: int = 1, **options: Unpack[OperateOptions]) -> int:
        """Adds `number`, which may be negative, and returns the new value."""
        return self._operate(key, {"add": number}, **options)

    def set(
        self, key: Key, number: int, *, min: int | None = None, **options: Unpack[OperateOptions]
    ) -> int:
        """Sets the counter (strict tables only). `min` sets a lower bound: later operations that
        would go below it raise `OperationRefused`."""
        bound = {} if min is None else {"min": min}
        return self._operate(key, {"set": number, **bound}, **options)


class Set(Collection[list[Any]]):
    """Sets of JSON values, returned in sorted order. Requires the `or-set` reconciler."""

    _empty = list

    def add(self, key: Key, *values: Any, **options: Unpack[OperateOptions]) -> list[Any]:
        """Adds values and returns the updated set."""
        return self._operate(key, {"add_all": values}, **options)

    def remove(self, key: Key, *values: Any, **options: Unpack[OperateOptions]) -> list[Any]:
        """Removes values and returns the updated set."""
        return self._operate(key, {"remove_all": values}, **options)


class Map(Collection[dict[str, Any]]):
    """Maps from field names to JSON values. Requires the `lww-map` reconciler, which resolves
    concurrent writes per field by last-write-wins."""

    _empty = dict

    def set(
        self, key: Key, fields: Mapping[str, Any], **options: Unpack[OperateOptions]
    ) -> dict[str, Any]:
        """Sets the given fields and returns the updated map."""
        return self._operate(key, {"set": dict(fields)}, **options)

    def unset(self, key: Key, *names: str, **options: Unpack[OperateOptions]) -> dict[str, Any]:
        """Removes the given fields and returns the updated map."""
        return self._operate(key, {"unset": names}, **options)
