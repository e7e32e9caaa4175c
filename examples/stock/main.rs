//! Forty concurrent buyers compete for ten lamps. Start `kinfold dev`, then `cargo run --example
//! stock`.

use kinfold_client::{Client, ClientError, ErrorKind};
use tokio::task::JoinSet;

pub async fn sell(client: &Client, goods: &'static str) -> Result<String, ClientError> {
    let stock = client.counters("stock");
    stock.set(goods, 10, Some(0)).await?; // with a lower bound of 0
    let mut buyers = JoinSet::new();
    for _ in 0..40 {
        let stock = stock.clone();
        // Each task returns the remaining stock.
        buyers.spawn(async move { stock.add(goods, -1).await });
    }
    let mut sold = 0;
    for result in buyers.join_all().await {
        match result {
            Ok(_) => sold += 1,
            Err(error) if error.kind() == ErrorKind::OperationRefused => {}
            Err(error) => return Err(error),
        }
    }
    let remaining = stock.get(goods).await?;
    Ok(format!("{goods}: {sold} sold, {remaining} left"))
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let client = Client::new("http://127.0.0.1:8101,http://127.0.0.1:8102")?;
    let settings = r#"{"consistency":"strict","reconciler":"counter"}"#;
    client.ensure_table("stock", settings).await?;
    println!("{}", sell(&client, "lamp").await?);
    Ok(())
}
