#!/usr/bin/env python3
"""Creates `schemas.tar.gz` in the current directory: `create_schemas.py 0.4|0.5 KINFOLD_BINARY`.

The archive has the data directory of one node, whose tables `t0`, `t1` and so on have JSON Schemas
that later releases would read differently. `expected.json` lists each schema with a value that the
release accepted and one that it rejected.
"""

import json
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

# Below the ports that other tests use.
ADDRESS = "127.0.0.1:11805"
DRAFT_4 = "http://json-schema.org/draft-04/schema#"
DRAFT_7 = "http://json-schema.org/draft-07/schema#"
DRAFT_2020 = "https://json-schema.org/draft/2020-12/schema"
NESTED_REPETITIONS = "(" * 22 + "a" + ")+" * 22

Schema = dict[str, object]
Case = tuple[Schema, object, object]
"""A schema, a valid value and an invalid one."""


def pattern(source: str, valid: str, invalid: str) -> Case:
    return {"pattern": source}, valid, invalid


def only_strings(schema: Schema) -> Case:
    return {**schema, "type": "string"}, "a", None


CYCLE = {"$schema": DRAFT_2020, "$ref": "#/$defs/a", "not": {"$ref": "#"}}
WRONG_ID_KEYWORD = {"$schema": DRAFT_4, "$id": "urn:example:a"}
CASES: dict[str, list[Case]] = {
    "0.4": [
        only_strings({"$schema": DRAFT_2020, "nullable": True}),
        only_strings({"$schema": DRAFT_2020, "nullable": True, "enum": ["a"]}),
        only_strings({"$defs": {"unused": {"pattern": r"\p{Nothing}"}}}),
        only_strings({"if": False, "then": {"pattern": r"\p{Nothing}"}}),
        only_strings({"additionalItems": [{"type": "null"}]}),
        only_strings({"additionalItems": {"$defs": 1, "$schema": 1}}),
        only_strings({"$id": "urn:example:" + "a" * 3_000}),
        only_strings({"$id": "a/b.json", "$defs": {"unused": {"$ref": "a/b.json#"}}}),
        pattern("^[a" + r"\s" * 16 + "]{1,5000}$", "a a", "b"),
        pattern(r"^[a-z--!]+$", "ab", "1"),
        pattern(r"^[](]\d$", "]1", "]\N{ARABIC-INDIC DIGIT ONE}"),
        pattern("(?x) ^a b\\ c$ # a comment", "ab c", "abc"),
        pattern("(?x) ^a$ # [ is not closed", "a", "b"),
        pattern(r"^(?P<a[0]>\U0001F600)\pL$", "😀a", "aa"),
        pattern(NESTED_REPETITIONS, "a", "b"),
    ],
    "0.5": [
        only_strings({"$ref": "urn:example:a", "$defs": {"a": WRONG_ID_KEYWORD}}),
        only_strings({"$schema": DRAFT_7, "allOf": [CYCLE], "$defs": {"a": True}}),
        ({"nullable": True, "allOf": [{"type": "string"}]}, None, 1),
        pattern(r"^(?=.)\p{Alnum}\p{^Lu}$", "1a", "1A"),
        pattern(r"(?i)^(.)\k<-1>$", "aA", "ab"),
        pattern(r"^(?!(\w+\s?)*$)", "a" * 100 + "!", "a"),
        pattern("(?=a)" + NESTED_REPETITIONS, "a", "b"),
    ],
}
REPORTED_TABLES: dict[str, tuple[str, Schema]] = {
    "0.4": ("ambiguous", {"pattern": "^[a-z&&[^aeiou]]+$"}),
    "0.5": ("unusable", {"pattern": "(?=a)" + NESTED_REPETITIONS + r"\1"}),
}
"""For each release, a table whose schema later releases report instead of keeping its verdicts."""


def put(path: str, body: object) -> int:
    """Returns the status of a PUT with a JSON body."""
    url = f"http://{ADDRESS}/v1/tables/{path}?timeout_ms=60000"
    request = urllib.request.Request(url, json.dumps(body).encode(), method="PUT")
    try:
        with urllib.request.urlopen(request) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def wait_until_ready() -> None:
    for _ in range(600):
        with suppress(OSError), urllib.request.urlopen(f"http://{ADDRESS}/readyz"):
            return
        time.sleep(0.1)
    sys.exit("the node did not become ready")


def store_schemas(release: str) -> None:
    name, reported = REPORTED_TABLES[release]
    assert put(name, {"n": 1, "json_schema": reported}) == 201
    for number, (schema, valid, invalid) in enumerate(CASES[release]):
        assert put(f"t{number}", {"n": 1, "json_schema": schema}) == 201, schema
        statuses = [put(f"t{number}/items/item", value) for value in (valid, invalid)]
        assert statuses == [204, 422], schema


def main(release: str, binary: str, root: Path) -> None:
    config = f'[node]\nname = "a"\nlisten = "{ADDRESS}"\ndata_dir = "data"\n'
    (root / "a.toml").write_text(config + "[cluster]\npartitions = 4\n")
    command = [str(Path(binary).resolve()), "serve", "--config", "a.toml"]
    with subprocess.Popen(command, cwd=root) as node:
        try:
            wait_until_ready()
            store_schemas(release)
        finally:
            node.terminate()
    (root / "expected.json").write_text(json.dumps(CASES[release], indent=2))
    subprocess.check_call(["tar", "--exclude=compiled", "-czf", "schemas.tar.gz", "-C", root, "."])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(sys.argv[1], sys.argv[2], Path(temporary))
