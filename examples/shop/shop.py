"""A shop: carts, profiles, orders and sessions. Start `kinfold dev`, then run this."""

import secrets

from kinfold import Client


class Shop:
    def __init__(self, client: Client) -> None:
        self.carts = client.cart("carts")  # concurrent additions are merged
        self.people = client.map("people")  # concurrent edits are merged per field
        self.orders = client.table("events")  # keyed and sorted by (customer, number)
        self.sessions = client.table("sessions")  # items expire after their TTL

    def log_in(self, customer: str) -> str:
        token = secrets.token_urlsafe()
        self.sessions.put(token, customer, expires="30min")
        return token

    def order(self, token: str, number: str) -> None:
        customer = self.sessions.get(token).value
        cart = self.carts.table.get(customer)
        self.orders.put((customer, number), cart.value)
        # Remove only what was read, so that concurrent additions survive.
        self.carts.clear(customer, context=cart.context)


if __name__ == "__main__":
    with Client([f"http://127.0.0.1:{port}" for port in (8101, 8102, 8103)]) as client:
        shop = Shop(client)
        shop.people.set("ada", {"name": "Ada", "city": "London"})
        shop.carts.add("ada", "apple", 2)
        shop.carts.add("ada", "pear")
        shop.carts.remove("ada", "pear")
        shop.order(shop.log_in("ada"), "2026-12-22")
        print(shop.people.get("ada"), [order.value for order in shop.orders.list("ada")])
