"""The consistent hashing ring, which maps items to nodes."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any


def partition(table: str, partition_key: bytes, partitions: int) -> int:
    """Returns an item's partition: the top bits of its hash. `partitions` is a power of two."""
    digest = hashlib.md5(table.encode() + b"\0" + partition_key, usedforsecurity=False).digest()
    return int.from_bytes(digest, "big") * partitions >> 8 * len(digest)


@dataclass(frozen=True)
class Ring:
    """The assignment of partitions to nodes."""

    primaries: Sequence[Sequence[str]]
    """The node names of each partition, in preference order."""

    @classmethod
    def from_json(cls, document: Any) -> Ring:
        """Parses a `/v1/cluster/ring` response. Raises if the document is malformed."""
        names = [str(node["node"]) for node in document["nodes"]]
        primaries = [[names[index] for index in indexes] for indexes in document["owners"]]
        if len(primaries).bit_count() != 1:
            raise ValueError(f"partition count {len(primaries)} is not a power of two")
        return cls(primaries)

    def primaries_of(self, table: str, partition_key: bytes) -> Sequence[str]:
        return self.primaries[partition(table, partition_key, len(self.primaries))]
