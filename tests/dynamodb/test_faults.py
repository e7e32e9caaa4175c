"""Transactions through boto3, while nodes die and return."""

import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError

from world import anywhere, fill, item, make, refused, until

ACCOUNTS = "abcdef"


def transfer(table, source, target, amount):
    def change(account, by, **more):
        values = {":by": {"N": str(by)}} | ({":least": {"N": str(amount)}} if more else {})
        said = {"UpdateExpression": "ADD money :by", "ExpressionAttributeValues": values}
        return {"Update": {"TableName": table, "Key": item(pk=account), **said, **more}}

    return [change(source, -amount, ConditionExpression="money >= :least"), change(target, amount)]


def picture(db, table):
    gets = [{"Get": {"TableName": table, "Key": item(pk=name)}} for name in ACCOUNTS]
    told = db.transact_get_items(TransactItems=gets)["Responses"]
    return [int(it["Item"]["money"]["N"]) for it in told]


def test_a_token_counts_once_it_has_succeeded_and_outlives_any_node(cluster, clients):
    table = make(clients[0])
    fill(clients[0], table, [item(pk=name, money=0) for name in ACCOUNTS])
    request = {"TransactItems": transfer(table, "a", "b", 5), "ClientRequestToken": "once"}
    with refused("TransactionCanceledException", "[ConditionalCheckFailed, None]"):
        clients[0].transact_write_items(**request)
    clients[0].put_item(TableName=table, Item=item(pk="a", money=20))
    for name in "abc":
        anywhere(clients, lambda db: db.transact_write_items(**request))
        cluster.start()
        cluster.kill(name)
    assert anywhere(clients, lambda db: picture(db, table))[:2] == [15, 5]
    other = request | {"TransactItems": transfer(table, "c", "d", 0)}
    with refused("IdempotentParameterMismatchException"):
        anywhere(clients, lambda db: db.transact_write_items(**other))


def test_the_bank_adds_up(cluster, clients):
    table = make(clients[0])
    fill(clients[0], table, [item(pk=name, money=100) for name in ACCOUNTS])
    done, pictures, ends = [], [], threading.Event()

    def work(seed):
        dice = random.Random(seed)
        while not ends.is_set():
            (source, target), amount = dice.sample(ACCOUNTS, 2), dice.randint(1, 60)
            request = {"TransactItems": transfer(table, source, target, amount)}
            request["ClientRequestToken"] = str(uuid.uuid4())
            some = dice.sample(clients, 3)
            try:
                anywhere(some, lambda db, request=request: db.transact_write_items(**request))
                done.append((source, target, amount))
                pictures.append(anywhere(some, lambda db: picture(db, table)))
            except ClientError as error:
                assert error.response["Error"]["Code"] == "TransactionCanceledException"

    def go_on():
        wanted = len(done) + 25
        until(lambda: len(done) >= wanted or any(worker.done() for worker in workers))

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, seed) for seed in range(4)]
        try:
            for name in "abc":
                go_on()
                cluster.kill(name)
                go_on()
                cluster.start()
        finally:
            ends.set()
    for worker in workers:
        worker.result()
    assert all(sum(money) == 600 and min(money) >= 0 for money in pictures)
    expected = dict.fromkeys(ACCOUNTS, 100)
    for source, target, amount in done:
        expected[source] -= amount
        expected[target] += amount
    assert picture(clients[0], table) == list(expected.values())
