"""Python client for the kinfold distributed key-value store."""

from .async_client import AsyncClient
from .async_datatypes import AsyncCart, AsyncCounter, AsyncMap, AsyncSet
from .async_table import AsyncTable
from .batch import BatchRequest, BatchResult, Check, Delete, Get, Operate, Put
from .client import Client
from .datatypes import Cart, Counter, Map, Set
from .errors import (
    Conflict,
    DeduplicationExpired,
    KinfoldError,
    OperationRefused,
    OutcomeUnknown,
    PreconditionFailed,
    Rejected,
    Unavailable,
)
from .hot_keys import HotKey, HotKeys
from .items import Change, Entry, FieldConflict, HistoryRecord, Item, Written
from .keys import Key
from .paging import Page
from .raw import Response
from .table import Table
from .transactions import AsyncTransaction, PendingResult, Transaction

__all__ = [
    "AsyncCart",
    "AsyncClient",
    "AsyncCounter",
    "AsyncMap",
    "AsyncSet",
    "AsyncTable",
    "AsyncTransaction",
    "BatchRequest",
    "BatchResult",
    "Cart",
    "Change",
    "Check",
    "Client",
    "Conflict",
    "Counter",
    "DeduplicationExpired",
    "Delete",
    "Entry",
    "FieldConflict",
    "Get",
    "HistoryRecord",
    "HotKey",
    "HotKeys",
    "Item",
    "Key",
    "KinfoldError",
    "Map",
    "Operate",
    "OperationRefused",
    "OutcomeUnknown",
    "Page",
    "PendingResult",
    "PreconditionFailed",
    "Put",
    "Rejected",
    "Response",
    "Set",
    "Table",
    "Transaction",
    "Unavailable",
    "Written",
]
