"""What the tests have in common: clients, tables, and waiting for what is promised to come."""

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
from cluster import PATIENCE, PROGRAM

NAMES = (f"table{number}" for number in itertools.count())


def client(endpoint, service="dynamodb", credentials=("any", "any")):
    """A client that sends nothing again by itself, so that a test sees each answer."""
    session = boto3.Session(*credentials, region_name="local")
    config = Config(retries={"total_max_attempts": 1}, parameter_validation=False)
    return session.client(service, endpoint_url=endpoint, config=config)


def keys(*names):
    roles = zip(names, ("HASH", "RANGE"), strict=False)
    return [{"AttributeName": name, "KeyType": role} for name, role in roles]


def defined(**types):
    return [{"AttributeName": name, "AttributeType": of} for name, of in types.items()]


def index(name, *names, shows="ALL"):
    return {"IndexName": name, "KeySchema": keys(*names), "Projection": {"ProjectionType": shows}}


def make(db, key=("pk",), types=None, name=None, **more):
    """Makes a table, and returns its name."""
    name = name or next(NAMES)
    db.create_table(
        TableName=name,
        KeySchema=keys(*key),
        AttributeDefinitions=defined(**(types or dict.fromkeys(key, "S"))),
        BillingMode="PAY_PER_REQUEST",
        **more,
    )
    return name


def item(**attributes):
    """An item of strings, numbers and binaries."""
    of = {str: "S", int: "N", bytes: "B"}
    typed = attributes.items()
    return {name: {of[type(it)]: str(it) if type(it) is int else it} for name, it in typed}


def fill(db, table, items):
    for first in range(0, len(items), 25):
        puts = [{"PutRequest": {"Item": one}} for one in items[first : first + 25]]
        assert db.batch_write_item(RequestItems={table: puts})["UnprocessedItems"] == {}


def pages(call, **request):
    """The items of all pages of a query or a scan."""
    found = []
    while True:
        page = call(**request)
        found += page["Items"]
        if "LastEvaluatedKey" not in page:
            return found
        request["ExclusiveStartKey"] = page["LastEvaluatedKey"]


def until(look):
    """Waits until `look` gives something true, and returns that."""
    deadline = time.monotonic() + PATIENCE
    while not (found := look()):
        assert time.monotonic() < deadline, "it never came"
        time.sleep(0.05)
    return found


def anywhere(clients, ask):
    """Asks one node after the other until one gives an answer that stands."""
    deadline = time.monotonic() + PATIENCE
    for db in itertools.cycle(clients):
        try:
            return ask(db)
        except (BotoCoreError, ClientError) as error:
            code = getattr(error, "response", None) and error.response["Error"]["Code"]
            if code not in (None, "InternalServerError") or time.monotonic() > deadline:
                raise


@contextmanager
def refused(code, words=""):
    with pytest.raises(ClientError) as caught:
        yield caught
    assert caught.value.response["Error"]["Code"] == code
    assert words in caught.value.response["Error"]["Message"]


def http(url, body=None, method=None, **headers):
    """The status, the headers and the body of an answer."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(url, body, named, method=method)
    try:
        answer = urllib.request.urlopen(request, timeout=PATIENCE)
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.headers, answer.read()


def raw(endpoint, operation, request, **headers):
    """The JSON of the answer to a request that no SDK has made."""
    target, body = f"DynamoDB_20120810.{operation}", json.dumps(request).encode()
    told = http(endpoint, body, Content_Type="application/json", X_Amz_Target=target, **headers)
    return json.loads(told[2])


def kinfold(*arguments, fails=False, **more):
    """Runs a command, and returns what it printed: its error, if it is to fail."""
    done = subprocess.run(
        [PROGRAM, *map(str, arguments)], capture_output=True, text=True, check=False, **more
    )
    assert (done.returncode != 0) == fails, done.stderr
    return done.stderr if fails else done.stdout


@contextmanager
def alone(*arguments):
    """`kinfold dynamodb`, and where it listens."""
    command = [PROGRAM, "dynamodb", "--port", "0", "--json", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            yield json.loads(node.stdout.readline())["endpoint"]
        finally:
            node.terminate()
