"""Shared test helpers for clients, tables and polling."""

from __future__ import annotations

import itertools
import json
import subprocess
import time
import urllib.error
import urllib.request
from contextlib import contextmanager

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from cluster import BINARY, WAIT_TIMEOUT

TABLE_NAMES = (f"table{number}" for number in itertools.count())


def client(endpoint, service="dynamodb", credentials=("any", "any")):
    """Returns a client with retries disabled, so that tests see every response."""
    session = boto3.Session(*credentials, region_name="local")
    config = Config(retries={"total_max_attempts": 1}, parameter_validation=False)
    return session.client(service, endpoint_url=endpoint, config=config)


def key_schema(*names):
    roles = zip(names, ("HASH", "RANGE"), strict=False)
    return [{"AttributeName": name, "KeyType": role} for name, role in roles]


def attribute_definitions(**types):
    return [
        {"AttributeName": name, "AttributeType": type_code} for name, type_code in types.items()
    ]


def index(name, *names, projection="ALL"):
    return {
        "IndexName": name,
        "KeySchema": key_schema(*names),
        "Projection": {"ProjectionType": projection},
    }


def create_table(db, key=("pk",), types=None, name=None, **options):
    """Creates a table and returns its name."""
    name = name or next(TABLE_NAMES)
    db.create_table(
        TableName=name,
        KeySchema=key_schema(*key),
        AttributeDefinitions=attribute_definitions(**(types or dict.fromkeys(key, "S"))),
        BillingMode="PAY_PER_REQUEST",
        **options,
    )
    return name


def item(**attributes):
    """Builds a DynamoDB item from strings, integers and bytes."""
    type_code = {str: "S", int: "N", bytes: "B"}
    typed = attributes.items()
    return {
        name: {type_code[type(value)]: str(value) if type(value) is int else value}
        for name, value in typed
    }


def put_items(db, table, items):
    for first in range(0, len(items), 25):
        puts = [{"PutRequest": {"Item": entry}} for entry in items[first : first + 25]]
        assert db.batch_write_item(RequestItems={table: puts})["UnprocessedItems"] == {}


def read_all_pages(call, **request):
    """Returns the items of all pages of a query or scan."""
    results = []
    while True:
        page = call(**request)
        results += page["Items"]
        if "LastEvaluatedKey" not in page:
            return results
        request["ExclusiveStartKey"] = page["LastEvaluatedKey"]


def wait_until(condition):
    """Polls until `condition` returns a truthy value, and returns that value."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.05)
    return result


def with_failover(clients, call):
    """Tries `call` on each node in turn until it succeeds or fails with a non-retryable error."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    for db in itertools.cycle(clients):
        try:
            return call(db)
        except (BotoCoreError, ClientError) as error:
            code = getattr(error, "response", None) and error.response["Error"]["Code"]
            is_retryable = code in (None, "InternalServerError", "ServiceUnavailable")
            if not is_retryable or time.monotonic() > deadline:
                raise


@contextmanager
def expect_error(code, message=""):
    with pytest.raises(ClientError) as caught:
        yield caught
    assert caught.value.response["Error"]["Code"] == code
    assert message in caught.value.response["Error"]["Message"]


def http(url, body=None, method=None, **headers):
    """Sends an HTTP request and returns the response's status, headers and body."""
    http_headers = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(url, body, http_headers, method=method)
    try:
        response = urllib.request.urlopen(request, timeout=WAIT_TIMEOUT)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.headers, response.read()


def raw_request(endpoint, operation, request, **headers):
    """Sends a DynamoDB request without an SDK and returns the JSON response."""
    target, body = f"DynamoDB_20120810.{operation}", json.dumps(request).encode()
    response = http(endpoint, body, Content_Type="application/json", X_Amz_Target=target, **headers)
    return json.loads(response[2])


def kinfold(*arguments, fails=False, **options):
    """Runs a kinfold command. Returns its stdout, or its stderr if it is expected to fail."""
    done = subprocess.run(
        [BINARY, *map(str, arguments)], capture_output=True, text=True, check=False, **options
    )
    assert (done.returncode != 0) == fails, done.stderr
    return done.stderr if fails else done.stdout


@contextmanager
def standalone_node(*arguments):
    """Runs `kinfold dynamodb` and yields its endpoint."""
    command = [BINARY, "dynamodb", "--port", "0", "--json", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            yield json.loads(node.stdout.readline())["endpoint"]
        finally:
            node.terminate()
