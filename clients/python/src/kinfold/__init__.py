"""Python client for the kinfold distributed key-value store."""

from .async_client import AsyncClient
from .async_datatypes import AsyncCart, AsyncCounter, AsyncMap, AsyncSet
from .async_table import AsyncTable
from .batch import Answer, Ask, Delete, Get, Operate, Put
from .client import Client
from .datatypes import Cart, Counter, Map, Set
from .errors import (
    Conflict,
    KinfoldError,
    OperationRefused,
    OutcomeForgotten,
    OutcomeUnknown,
    PreconditionFailed,
    Refused,
    Unavailable,
)
from .items import Change, Entry, Item, Written
from .keys import Key
from .paging import Page
from .table import Table
from .transactions import AsyncTransaction, Transaction

__all__ = [
    "Answer",
    "Ask",
    "AsyncCart",
    "AsyncClient",
    "AsyncCounter",
    "AsyncMap",
    "AsyncSet",
    "AsyncTable",
    "AsyncTransaction",
    "Cart",
    "Change",
    "Client",
    "Conflict",
    "Counter",
    "Delete",
    "Entry",
    "Get",
    "Item",
    "Key",
    "KinfoldError",
    "Map",
    "Operate",
    "OperationRefused",
    "OutcomeForgotten",
    "OutcomeUnknown",
    "Page",
    "PreconditionFailed",
    "Put",
    "Refused",
    "Set",
    "Table",
    "Transaction",
    "Unavailable",
    "Written",
]
