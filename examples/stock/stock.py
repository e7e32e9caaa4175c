"""Forty concurrent buyers compete for ten lamps. Start `kinfold dev`, then run this script."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

from kinfold import Client, OperationRefused

DEV = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103"


def sell(client: Client, product: str) -> str:
    stock = client.counter("stock")
    stock.set(product, 10, min=0)  # the counter can never go below 0

    def buy(_: int) -> bool:
        try:
            stock.add(product, -1)  # returns the remaining stock
        except OperationRefused:
            return False
        return True

    with ThreadPoolExecutor(40) as buyers:
        sold = sum(buyers.map(buy, range(40)))
    return f"{product}: {sold} sold, {stock.get(product)} left"


if __name__ == "__main__":
    with Client(os.environ.get("KINFOLD_ENDPOINT", DEV)) as client:
        client.ensure_table("stock", consistency="strict", reconciler="counter")
        for product in sys.argv[1:] or ["lamp"]:
            print(sell(client, product), flush=True)
