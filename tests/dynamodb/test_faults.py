"""Tests boto3 transactions while nodes crash and restart."""

import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError

from helpers import create_table, expect_error, item, put_items, wait_until, with_failover

ACCOUNTS = "abcdef"


def transfer(table, source, target, amount):
    def change(account, delta, **condition):
        values = {":by": {"N": str(delta)}} | ({":least": {"N": str(amount)}} if condition else {})
        params = {"UpdateExpression": "ADD money :by", "ExpressionAttributeValues": values}
        return {"Update": {"TableName": table, "Key": item(pk=account), **params, **condition}}

    return [change(source, -amount, ConditionExpression="money >= :least"), change(target, amount)]


def read_balances(db, table):
    gets = [{"Get": {"TableName": table, "Key": item(pk=name)}} for name in ACCOUNTS]
    response = db.transact_get_items(TransactItems=gets)["Responses"]
    return [int(entry["Item"]["money"]["N"]) for entry in response]


def test_request_token_deduplicates_after_success_across_node_failures(cluster, clients):
    table = create_table(clients[0])
    put_items(clients[0], table, [item(pk=name, money=0) for name in ACCOUNTS])
    request = {"TransactItems": transfer(table, "a", "b", 5), "ClientRequestToken": "once"}
    with expect_error("TransactionCanceledException", "[ConditionalCheckFailed, None]"):
        clients[0].transact_write_items(**request)
    clients[0].put_item(TableName=table, Item=item(pk="a", money=20))
    for name in "abc":
        with_failover(clients, lambda db: db.transact_write_items(**request))
        cluster.start()
        cluster.kill(name)
    assert with_failover(clients, lambda db: read_balances(db, table))[:2] == [15, 5]
    other = request | {"TransactItems": transfer(table, "c", "d", 0)}
    with expect_error("IdempotentParameterMismatchException"):
        with_failover(clients, lambda db: db.transact_write_items(**other))


def test_transfers_preserve_total_balance(cluster, clients):
    table = create_table(clients[0])
    put_items(clients[0], table, [item(pk=name, money=100) for name in ACCOUNTS])
    committed, snapshots, stop = [], [], threading.Event()

    def work(seed):
        rng = random.Random(seed)
        while not stop.is_set():
            (source, target), amount = rng.sample(ACCOUNTS, 2), rng.randint(1, 60)
            request = {"TransactItems": transfer(table, source, target, amount)}
            request["ClientRequestToken"] = str(uuid.uuid4())
            shuffled = rng.sample(clients, 3)
            try:
                with_failover(
                    shuffled, lambda db, request=request: db.transact_write_items(**request)
                )
                committed.append((source, target, amount))
                snapshots.append(with_failover(shuffled, lambda db: read_balances(db, table)))
            except ClientError as error:
                assert error.response["Error"]["Code"] == "TransactionCanceledException"

    def wait_for_progress():
        goal = len(committed) + 25
        wait_until(lambda: len(committed) >= goal or any(worker.done() for worker in workers))

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, seed) for seed in range(4)]
        try:
            for name in "abc":
                wait_for_progress()
                cluster.kill(name)
                wait_for_progress()
                cluster.start()
        finally:
            stop.set()
    for worker in workers:
        worker.result()
    assert all(sum(money) == 600 and min(money) >= 0 for money in snapshots)
    expected = dict.fromkeys(ACCOUNTS, 100)
    for source, target, amount in committed:
        expected[source] -= amount
        expected[target] += amount
    assert read_balances(clients[0], table) == list(expected.values())
