"""A reconciler in Python that merges JSON arrays of strings by union.

Set union is commutative, associative and idempotent, and the result is sorted so that
equal sets have equal bytes. The item is deleted only if all siblings are tombstones.
See docs/module-reference.md for build steps and costs.
"""

import json

from componentize_py_types import Err
from wit_world import exports

from wit_world.imports.types import Description, Outcome_Deleted, Outcome_Merged


def parse_tags(value: bytes) -> list[str]:
    tags = json.loads(value)
    if not isinstance(tags, list) or not all(isinstance(tag, str) for tag in tags):
        raise Err("expected a JSON array of strings")
    return tags


class Reconcile(exports.Reconcile):
    def describe(self) -> Description:
        return Description(
            summary="A set of tags, merged by union",
            version="1.0.0",
            eager=False,
        )

    def fold(self, item, siblings):
        present = [sibling.value for sibling in siblings if sibling.value is not None]
        if not present:
            return Outcome_Deleted()
        union = {tag for value in present for tag in parse_tags(value)}
        return Outcome_Merged(json.dumps(sorted(union)).encode())
