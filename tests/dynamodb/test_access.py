"""Signatures and grants, on a node that serves holders of keys alone."""

import json
import subprocess
import time
from contextlib import suppress

import pytest
from cluster import PROGRAM, free_ports

from world import client, http, item, kinfold, make, raw, refused, until


class Closed:
    def __init__(self, folder):
        self.secret, address = folder / "secret", f"127.0.0.1:{free_ports(1)[0]}"
        self.endpoint = f"http://{address}"
        kinfold("access", "init", self.secret)
        (folder / "node.toml").write_text(
            f'[node]\nname = "a"\nlisten = "{address}"\ndata_dir = "{folder}/data"\n'
            f'[cluster]\npartitions = 4\n[access]\nmode = "enforce"\nsecret_file = "{self.secret}"\n'
        )
        self.node = subprocess.Popen([PROGRAM, "serve", "--config", folder / "node.toml"])
        until(self.is_ready)

    def is_ready(self):
        assert self.node.poll() is None
        with suppress(OSError):
            return http(f"{self.endpoint}/readyz")[0] == 200

    def access(self, *arguments):
        signed = ("--secret-file", self.secret, "--endpoint", self.endpoint)
        return kinfold("access", *arguments, *signed)

    def key(self, name, grant):
        """The key for kinfold's own API, and the credentials."""
        own, *lines = self.access("create", name, "--allow", grant, "--aws").split()
        said = dict(line.split("=") for line in lines)
        return own, (said["AWS_ACCESS_KEY_ID"], said["AWS_SECRET_ACCESS_KEY"])


@pytest.fixture(scope="module")
def closed(tmp_path_factory):
    closed = Closed(tmp_path_factory.mktemp("closed"))
    with closed.node:
        yield closed
        closed.node.kill()


def test_only_a_right_signature_counts(closed):
    own, (name, secret) = closed.key("first", "read:*")
    assert name.isalnum()
    client(closed.endpoint, credentials=(name, secret)).list_tables()
    for credentials, code in [
        ((name, secret[::-1]), "InvalidSignatureException"),
        (("KFAK" + "A" * 16, secret), "UnrecognizedClientException"),
        ((name, secret, "a session"), "UnrecognizedClientException"),
    ]:
        with refused(code):
            client(closed.endpoint, credentials=credentials).list_tables()
    tampering = client(closed.endpoint, credentials=(name, secret))

    def tamper(request, **_):
        request.body = request.body.replace(b"1", b"2")

    tampering.meta.events.register("before-send", tamper)
    with refused("InvalidSignatureException"):
        tampering.list_tables(Limit=1)
    old = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() - 1_000))
    part = f"AWS4-HMAC-SHA256 Credential={name}/{old[:8]}/x/dynamodb/aws4_request, Signature=00"
    for authorization, words in [
        (f"Bearer {own}", "MissingAuthenticationToken"),
        (part, "IncompleteSignature"),
        (f"{part}, SignedHeaders=host", "Signature expired"),
    ]:
        told = raw(closed.endpoint, "ListTables", {}, Authorization=authorization, X_Amz_Date=old)
        assert words in json.dumps(told)
    assert "Unrecognized" in raw(f"{closed.endpoint}/v1/dynamodb", "ListTables", {})["__type"]
    closed.access("revoke", "first")
    with refused("UnrecognizedClientException"):
        client(closed.endpoint, credentials=(name, secret)).list_tables()


def test_grants_hold(closed):
    def holder(grant):
        return client(closed.endpoint, credentials=closed.key(grant, grant)[1])

    owner = holder("read,write,define,observe:*")
    table, other = make(owner, name="mine"), make(owner, name="other")
    writer, reader = holder("write:mine/t1"), holder("read:mine/t1")
    own, foreign = {"TableName": table, "Key": item(pk="t1a")}, item(pk="t2a")
    writer.put_item(TableName=table, Item=own["Key"])
    assert reader.get_item(**own)["Item"] == own["Key"]
    assert reader.list_tables()["TableNames"] == [table]
    by_key = {
        "KeyConditionExpression": "pk = :p",
        "ExpressionAttributeValues": {":p": foreign["pk"]},
    }
    for ask in [
        lambda: writer.put_item(TableName=table, Item=foreign),
        lambda: writer.delete_item(**own, ReturnValues="ALL_OLD"),
        lambda: writer.delete_item(**own, ConditionExpression="attribute_exists(a)"),
        lambda: writer.get_item(**own),
        lambda: writer.delete_table(TableName=table),
        lambda: reader.delete_item(**own),
        lambda: reader.transact_write_items(TransactItems=[{"Delete": own}]),
        lambda: reader.batch_get_item(RequestItems={table: {"Keys": [own["Key"], foreign]}}),
        lambda: reader.scan(TableName=table),
        lambda: reader.query(TableName=table, **by_key),
        lambda: reader.execute_statement(Statement="SELECT * FROM mine WHERE pk IN ['t1a','t2a']"),
        lambda: reader.get_item(TableName=other, Key=own["Key"]),
        lambda: reader.get_item(TableName="missing", Key=own["Key"]),
    ]:
        with refused("AccessDeniedException", "it lacks"):
            ask()


def test_credentials_outlive_the_secret_of_the_cluster(closed):
    own, credentials = closed.key("lasting", "read,observe:*")

    def lines():
        told = http(f"{closed.endpoint}/v1/access/keys?hashes=true", Authorization=f"Bearer {own}")
        assert credentials[1].encode() not in told[2]
        return next(
            set(it["signing"]) for it in json.loads(told[2])["keys"] if it["name"] == "lasting"
        )

    old = lines()
    kinfold("access", "init", closed.secret, "--append")
    until(lambda: len(lines()) == 2)
    closed.secret.write_text(closed.secret.read_text().split()[-1])
    until(lambda: lines().isdisjoint(old))
    client(closed.endpoint, credentials=credentials).list_tables()
