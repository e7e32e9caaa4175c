#!/usr/bin/env python3
"""Generates docs/reference/ from the source and a built binary.

    scripts/generate-reference.py [--check] [DIRECTORY]

The binary is KINFOLD_BIN, or target/debug/kinfold. With --check, the script writes nothing, and
fails if a page is stale. reference-notes.toml has the text that the source lacks. A Rust test
generates table-settings.md. Needs Python 3.11 and PyYAML.
"""

import argparse
import ast
import difflib
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

import yaml

REPOSITORY = Path(__file__).resolve().parents[1]
BINARY = Path(os.environ.get("KINFOLD_BIN") or REPOSITORY / "target/debug/kinfold").absolute()
NOTES = tomllib.loads((REPOSITORY / "scripts/reference-notes.toml").read_text(encoding="utf-8"))
# `--help` shows the values of KINFOLD_* variables, and wraps at the terminal's width.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith("KINFOLD_") and name not in ("COLUMNS", "CLICOLOR_FORCE")
}
METHODS = ("get", "put", "post", "patch", "delete")
Json = dict[str, Any]


def read(path: str) -> str:
    """Returns a file of the repository."""
    return (REPOSITORY / path).read_text(encoding="utf-8")


def kinfold(*arguments: str) -> str:
    """Runs the binary under its usual name, and returns its output."""
    return subprocess.check_output(
        ["kinfold", *arguments], executable=BINARY, env=ENVIRONMENT, encoding="utf-8"
    )


def fetch_from_node(*paths: str) -> list[str]:
    """Starts a temporary node, and returns its responses to GET requests."""
    command = [str(BINARY), "dev", "--empty", "--nodes", "1", "--port-base", "0", "--json"]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as node:
        try:
            assert node.stdout
            endpoint = json.loads(node.stdout.readline())["nodes"][0]["endpoint"]
            return [opener.open(endpoint + path).read().decode() for path in paths]
        finally:
            node.terminate()


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Formats a Markdown table."""
    lines = [header, ["---"] * len(header), *rows]
    cells = ([" ".join(cell.split()).replace("|", "\\|") for cell in line] for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


def notes(section: str, names: Iterable[str]) -> Json:
    """Returns a section of the notes, and exits if it has a name that is not among `names`."""
    if unknown := NOTES[section].keys() - set(names):
        sys.exit(f"remove {sorted(unknown)} from [{section}] in scripts/reference-notes.toml")
    return dict(NOTES[section])


def field_comments(struct: str) -> dict[str, str]:
    """Returns the doc comments of a config struct's fields, by their key in the file."""
    source = "".join(path.read_text() for path in sorted(REPOSITORY.glob("src/config/*.rs")))
    [body] = re.findall(rf"(?s)pub struct {struct} \{{\n(.*?)\n\}}", source)
    comments = {}
    for preamble, field in re.findall(r"(?ms)(.*?)^    pub (\w+):", body):
        renamed = re.search(r'rename = "(\w+)"', preamble)
        comment = " ".join(re.findall(r"/// (.*)", preamble))
        comments[renamed[1] if renamed else field] = comment.replace("`None`", "Omitting it")
    return comments


def settings() -> Iterator[str]:
    """Yields the node settings, with the defaults that `kinfold config show` prints."""
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "node.toml")
        config.write_text('[node]\nname = "NAME"\n')
        output = kinfold("config", "show", "--config", str(config), "--json")
        shown = json.loads(output.replace(f"{directory}/", ""))["settings"]
    overrides = notes("settings", (setting["key"] for setting in shown))
    sections: dict[str, list[Sequence[str]]] = {}
    for setting in shown:
        section, key = setting["key"].split(".")
        text = overrides.get(setting["key"]) or field_comments(f"{section.title()}Config")[key]
        if not text:
            sys.exit(f"{setting['key']} needs a doc comment in src/config/")
        default = "not set" if setting["value"] is None else f"`{json.dumps(setting['value'])}`"
        row = (f"`{key}`", default if setting["from"] == "default" else "required", text)
        sections.setdefault(section, []).append(row)
    yield (
        "[Configuration](../config.md) explains the file, and its `[reconcilers.NAME]` sections.\n"
        "`[tables.NAME]` sections take [table settings](table-settings.md)."
    )
    for section, rows in sections.items():
        yield f"## `[{section}]`"
        yield table(("key", "default", "meaning"), rows)


def commands(*words: str) -> Iterator[str]:
    """Yields the help of a command and its subcommands, without repeating the global options."""
    text = kinfold(*words, "--help")
    if words:
        text = re.sub(r"(?m)^Global options:\n(?:(?: .*)?\n)*", "", text)
    text = re.sub(r"(?m)^ +-[hV], --(?:help|version) .*\n| +$", "", text)
    text = re.sub(r"(?m)^Options:(?:\n\n|\n\Z)", "", text)
    yield f"## `{' '.join(['kinfold', *words])}`"
    yield f"```text\n{text.strip()}\n```"
    for listing in re.findall(r"(?m)^Commands:\n((?:  .*\n)+)", text + "\n"):
        for name in re.findall(r"(?m)^  (?!help )(\S+)", listing):
            yield from commands(*words, name)


def type_name(schema: Json) -> str:
    """Describes the values that a JSON Schema allows, with links to named schemas."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if "const" in schema:
        return f"`{json.dumps(schema['const'])}`"
    for keyword, separator in (("oneOf", " or "), ("anyOf", " or "), ("allOf", " and ")):
        if keyword in schema and "type" not in schema:
            return separator.join(dict.fromkeys(map(type_name, schema[keyword])))
    if schema.get("type") == "array":
        return f"array of {type_name(schema.get('items', {}))}"
    types = schema.get("type", "object" if "properties" in schema else "any")
    text = types if isinstance(types, str) else " or ".join(types)
    if "minimum" in schema and "maximum" in schema:
        text += f", {schema['minimum']} to {schema['maximum']}"
    if "default" in schema:
        text += f"; default `{json.dumps(schema['default'])}`"
    return text


def fields(schema: Json, prefix: str = "") -> Iterator[Sequence[str]]:
    """Yields a table row for each field of an object, including those of inline objects."""
    for part in schema.get("allOf", []):
        yield from fields(part, prefix)
    for name, field in schema.get("properties", {}).items():
        yield f"`{prefix}{name}`", type_name(field), field.get("description", "")
        yield from fields(field, f"{prefix}{name}.")
        yield from fields(field.get("items", {}), f"{prefix}{name}[].")


def routes(openapi: Json) -> Iterator[str]:
    """Yields the routes with their parameters and statuses, and then the named JSON schemas."""

    def resolve(node: Json) -> Json:
        if "$ref" not in node:
            return node
        kind, name = node["$ref"].split("/")[2:]
        return dict(openapi["components"][kind][name])

    def body(node: Json) -> str:
        content = node.get("content", {}).items()
        return ", ".join(
            type_name(media.get("schema", {})) if name == "application/json" else f"`{name}`"
            for name, media in content
        )

    operations = [
        (f"{method.upper()} {path}", item.get("parameters", []), item[method])
        for path, item in openapi["paths"].items()
        for method in METHODS
        if method in item
    ]
    yield "[HTTP API](../http.md) explains the behaviour. Most GET routes also accept HEAD."
    yield table(("route", "purpose"), ((f"`{r}`", op["summary"]) for r, _, op in operations))
    yield "## Requests"
    for route, shared, operation in operations:
        yield f"### `{route}`"
        yield f"{operation['summary']}. {operation.get('description', '')}".strip()
        rows = [
            (f"{p['in']} `{p['name']}`", type_name(p.get("schema", {})), p.get("description", ""))
            for p in map(resolve, shared + operation.get("parameters", []))
            if p["in"] != "path"
        ]
        if request := operation.get("requestBody"):
            rows.append(("body", body(request), request.get("description", "")))
        for status, response in operation["responses"].items():
            # The shared responses are errors, which errors.md lists.
            if "$ref" not in response and status < "400":
                rows.append((f"response {status}", body(response), response["description"]))
        yield table(("part", "type", "meaning"), rows)
    yield "## JSON objects"
    for name, schema in openapi["components"]["schemas"].items():
        yield f"### {name}"
        yield f"Type: {type_name(schema)}. {schema.get('description', '')}".strip()
        if field_rows := list(fields(schema)):
            yield table(("field", "type", "meaning"), field_rows)


def errors() -> Iterator[str]:
    """Yields the error codes that `error_codes!` defines."""
    [source] = re.findall(r"(?ms)^error_codes! \{(.*?)^\}", read("src/api/http/problem.rs"))
    found = re.findall(r'=> (\w+),\s+"(\w+)",\s+"(.*)";', source)
    assert len(found) == source.count("=>"), "cannot parse an entry of error_codes!"
    # The listener sends this error before it has parsed a request.
    listener = read("src/server/connections.rs")
    [literal] = re.findall(r'(?s)TLS_REQUIRED_BODY: &str = (".*?");', listener)
    problem = json.loads(ast.literal_eval(literal))
    found.append((HTTPStatus(problem["status"]).name, problem["code"], problem["title"]))
    # Python's names for these two depend on its version.
    statuses = {status.name: status.value for status in HTTPStatus}
    statuses |= {"PAYLOAD_TOO_LARGE": 413, "UNPROCESSABLE_ENTITY": 422}
    remedies = notes("errors", (code for _, code, _ in found))
    yield "[HTTP API](../http.md#errors) explains the format, and when a failed write may be stored."
    yield table(
        ("status", "code", "title", "cause and remedy"),
        sorted(
            (str(statuses[status]), f"`{code}`", title, remedies.get(code, ""))
            for status, code, title in found
        ),
    )


def metrics(exposition: str) -> Iterator[str]:
    """Yields the metrics that a node exports, and the optional ones from the notes."""
    helps = dict(re.findall(r"(?m)^# HELP (\w+) (.*)", exposition))
    found = {
        f"{name}_total" if kind == "counter" else name: (kind, helps[name])
        for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", exposition)
    }
    literals = {
        literal
        for path in REPOSITORY.glob("src/**/*.rs")
        for literal in re.findall(r'"(?:kinfold_)?(\w+)"', path.read_text(encoding="utf-8"))
    }
    in_source = (f"kinfold_{name}{suffix}" for name in literals for suffix in ("", "_total"))
    for name, metric in notes("optional_metrics", in_source).items():
        found[name] = (metric["type"], metric["description"])
    labels, descriptions = notes("labels", found), notes("metrics", found)
    for name, sample_labels in re.findall(r"(?m)^(\w+)\{(.*)\}", exposition):
        seen = set(re.findall(r'(\w+)="', sample_labels))
        if name in found and seen != set(labels.get(name, [])):
            sys.exit(f"list {sorted(seen)} for {name} in [labels] of scripts/reference-notes.toml")
    yield (
        "Metrics are per node, and reset when it restarts. Some appear only with their feature, or\n"
        "after the first event. See also the [backup metrics](../monitoring.md#backup-alerts)."
    )
    yield table(
        ("metric", "type", "labels", "meaning"),
        (
            (f"`{name}`", kind, ", ".join(labels.get(name, [])), descriptions.get(name, text))
            for name, (kind, text) in sorted(found.items())
        ),
    )


def alerts() -> Iterator[str]:
    """Yields the alerts of each rule file."""
    files = {
        path.name: [
            rule for group in yaml.safe_load(path.read_text())["groups"] for rule in group["rules"]
        ]
        for path in sorted(REPOSITORY.glob("deploy/prometheus/*.rules.yml"), reverse=True)
    }
    actions = notes("alerts", (rule["alert"] for rules in files.values() for rule in rules))
    for name, rules in files.items():
        rows = []
        for rule in rules:
            alert, annotations = rule["alert"], rule["annotations"]
            text = actions.get(alert) or ". ".join(annotations.values())
            text = re.sub(r"\{\{ \$(?:labels\.)?(\w+).*?\}\}", lambda match: match[1].upper(), text)
            rows.append((f"`{alert}`", rule["labels"]["severity"], rule.get("for", ""), text))
        yield f"## [`{name}`](../../deploy/prometheus/{name})"
        yield table(("alert", "severity", "after", "cause and remedy"), rows)


def pages() -> dict[str, str]:
    """Returns the text of each generated page, by file name."""
    # The request metrics exist only after a request, so /metrics comes second.
    openapi, exposition = fetch_from_node("/openapi.json", "/metrics")
    contents: dict[str, tuple[str, Iterable[str]]] = {
        "settings.md": ("Node settings", settings()),
        "commands.md": ("Commands", commands()),
        "routes.md": ("HTTP routes", routes(json.loads(openapi))),
        "errors.md": ("Error codes", errors()),
        "metrics.md": ("Metrics", metrics(exposition)),
        "alerts.md": ("Alerts", alerts()),
    }
    index = [f"- [{title}]({name})" for name, (title, _) in contents.items()]
    index.insert(1, "- [Table settings](table-settings.md)")
    contents["README.md"] = ("Reference", ["\n".join(index)])
    notice = "<!-- Generated by scripts/generate-reference.py. Do not edit. -->"
    return {
        name: "\n\n".join([f"# {title}", notice, *blocks]) + "\n"
        for name, (title, blocks) in contents.items()
    }


def main() -> None:
    """Writes the pages or, with `--check`, compares them."""
    parser = argparse.ArgumentParser(description="Generates the manual's reference pages.")
    parser.add_argument("--check", action="store_true", help="fail if a page is stale")
    parser.add_argument("directory", nargs="?", type=Path, default=REPOSITORY / "docs/reference")
    options = parser.parse_args()
    stale = []
    for name, text in pages().items():
        path = options.directory / name
        if not options.check:
            path.write_text(text, encoding="utf-8")
        elif (old := path.read_text(encoding="utf-8") if path.exists() else "") != text:
            lines = old.splitlines(keepends=True), text.splitlines(keepends=True)
            sys.stdout.writelines(difflib.unified_diff(*lines, name, "generated", n=0))
            stale.append(name)
    if stale:
        sys.exit(f"stale: {', '.join(stale)}. Run `cargo build && tests/docs/check --regenerate`.")


if __name__ == "__main__":
    main()
