//! A shop: sessions, profiles, carts and orders. Start `kinfold dev`, then
//! `cargo run --example shop`.

use kinfold_client::{Client, ClientError, Key};
use serde_json::json;

/// Creates an order from the contents of a customer's cart.
pub async fn order(shop: &Client, customer: &str, number: &str) -> Result<(), ClientError> {
    let cart = shop.table("carts").get(customer).await?;
    for goods in cart.values() {
        let key = Key::sorted(customer, number);
        let order = shop.table("events").put(key, goods.bytes.clone());
        order.content_type("application/json").await?;
    }
    // Remove only what was read, so that concurrent additions from another device survive.
    shop.carts("carts").clear(customer, Some(cart.context())).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let shop = Client::new("http://127.0.0.1:8101,http://127.0.0.1:8102")?;
    let session = shop.table("sessions").put("token", "ada");
    session.expires("30min").await?;
    // A map merges concurrent changes to different fields of a profile.
    let people = shop.maps("people");
    people.set("ada", json!({"name": "Ada"})).await?;
    shop.carts("carts").add("ada", "apple", 2).await?;
    order(&shop, "ada", "2026-12-22").await?;

    let mut orders = shop.table("events").list("ada").entries();
    while let Some(order) = orders.next().await? {
        println!("{:?} {:?}", order.key, order.item.found);
    }
    Ok(())
}
