//! Typed wrappers for the built-in data types.
//!
//! Each mutating call is one request that is deduplicated on retry and returns the item's new
//! value. A missing item is treated as empty. If you do not need the value, use
//! [`Table::operate`] with [`Call::minimal`](crate::Call::minimal).

use std::collections::BTreeMap;

use hyper::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::json::to_value;
use crate::{Call, Client, ClientError, Context, Found, Item, Key, Problem, Table};

/// The contents of a shopping cart: quantity by product.
pub type Quantities = BTreeMap<String, u64>;

/// A table of shopping carts (data type `or-cart`).
#[derive(Clone)]
pub struct Carts(pub Table);

/// A table of counters (data type `pn-counter`, or `counter` in strict tables).
#[derive(Clone)]
pub struct Counters(pub Table);

/// A table of observed-remove sets (data type `or-set`).
#[derive(Clone)]
pub struct Sets(pub Table);

/// A table of last-write-wins maps (data type `lww-map`).
#[derive(Clone)]
pub struct Maps(pub Table);

impl Client {
    /// Returns a typed handle to an `or-cart` table.
    pub fn carts(&self, table: impl Into<String>) -> Carts {
        Carts(self.table(table))
    }

    /// Returns a typed handle to a `pn-counter` table, or a strict `counter` table.
    pub fn counters(&self, table: impl Into<String>) -> Counters {
        Counters(self.table(table))
    }

    /// Returns a typed handle to an `or-set` table.
    pub fn sets(&self, table: impl Into<String>) -> Sets {
        Sets(self.table(table))
    }

    /// Returns a typed handle to an `lww-map` table.
    pub fn maps(&self, table: impl Into<String>) -> Maps {
        Maps(self.table(table))
    }
}

/// Parses the item's JSON value, or returns the default if the item does not exist.
fn value_or_default<T: DeserializeOwned + Default>(item: &Item) -> Result<T, ClientError> {
    match &item.found {
        Found::Value(value) => value.json(),
        Found::Absent => Ok(T::default()),
        Found::Siblings(siblings) => {
            let detail = format!(
                "the item has {} unmerged siblings; check the table's reconciler, and explain() the read",
                siblings.len()
            );
            Err(ClientError::Refused(Problem::new(
                StatusCode::MULTIPLE_CHOICES,
                "unmerged",
                detail,
            )))
        }
    }
}

async fn operate<T: DeserializeOwned + Default>(
    table: &Table,
    key: impl Into<Key>,
    operation: Value,
) -> Result<T, ClientError> {
    value_or_default(&table.operate(key, operation.to_string()).await?)
}

fn apply<T: DeserializeOwned + Default>(
    table: &Table,
    key: impl Into<Key>,
    operations: impl IntoIterator<Item = Value>,
) -> Call<T> {
    let call = table.operate(key, Value::from_iter(operations).to_string());
    call.parse_with(|reply| value_or_default(&Item::from_reply(reply)?))
}

async fn clear<T: DeserializeOwned + Default>(
    table: &Table,
    key: impl Into<Key>,
    context: Option<&Context>,
) -> Result<T, ClientError> {
    const CLEAR: &str = r#"{"clear":true}"#;
    let item = match context {
        // An empty context covers no writes. Omitting it would remove unread contents.
        Some(context) if context.is_empty() => table.get(key).await?,
        Some(context) => table.operate(key, CLEAR).context(context).await?,
        None => table.operate(key, CLEAR).await?,
    };
    let warning = item.context().warning().and_then(|text| text.strip_prefix("not_deleted: "));
    if let Some(kept) = warning.filter(|text| !text.starts_with("unconfirmed")) {
        let detail = format!("the clear is stored, but {kept}");
        return Err(ClientError::Refused(Problem::new(StatusCode::OK, "not_deleted", detail)));
    }
    value_or_default(&item)
}

impl Carts {
    /// Returns the contents of a cart.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Quantities, ClientError> {
        value_or_default(&self.0.get(key).await?)
    }

    /// Adds a quantity of a product to a cart.
    pub async fn add(
        &self,
        key: impl Into<Key>,
        product: &str,
        quantity: u64,
    ) -> Result<Quantities, ClientError> {
        operate(&self.0, key, json!({"add": product, "quantity": quantity})).await
    }

    /// Sets the quantity of a product in a cart.
    pub async fn set(
        &self,
        key: impl Into<Key>,
        product: &str,
        quantity: u64,
    ) -> Result<Quantities, ClientError> {
        operate(&self.0, key, json!({"set": product, "quantity": quantity})).await
    }

    /// Removes a product from a cart.
    pub async fn remove(
        &self,
        key: impl Into<Key>,
        product: &str,
    ) -> Result<Quantities, ClientError> {
        operate(&self.0, key, json!({"remove": product})).await
    }

    /// Applies up to 1,000 operations, such as `json!({"add": "fig"})`, atomically and in order.
    /// One [idempotency key](Call::idempotency_key) covers them all.
    pub fn apply(
        &self,
        key: impl Into<Key>,
        operations: impl IntoIterator<Item = Value>,
    ) -> Call<Quantities> {
        apply(&self.0, key, operations)
    }

    /// Removes all products, or with a `context` only those that its read returned. Returns what
    /// remains. Fails with the code `not_deleted` if the cart may have kept a quantity that was read.
    pub async fn clear(
        &self,
        key: impl Into<Key>,
        context: Option<&Context>,
    ) -> Result<Quantities, ClientError> {
        clear(&self.0, key, context).await
    }
}

impl Counters {
    /// Returns the value of a counter.
    pub async fn get(&self, key: impl Into<Key>) -> Result<i64, ClientError> {
        value_or_default(&self.0.get(key).await?)
    }

    /// Adds an amount to a counter.
    pub async fn add(&self, key: impl Into<Key>, amount: i64) -> Result<i64, ClientError> {
        operate(&self.0, key, json!({"add": amount})).await
    }

    /// Applies up to 1,000 operations, such as `json!({"add": 1})`, atomically and in order.
    /// One [idempotency key](Call::idempotency_key) covers them all.
    pub fn apply(
        &self,
        key: impl Into<Key>,
        operations: impl IntoIterator<Item = Value>,
    ) -> Call<i64> {
        apply(&self.0, key, operations)
    }

    /// Resets a `pn-counter` to 0, or with a `context` subtracts only what its read returned. Returns
    /// what remains.
    pub async fn clear(
        &self,
        key: impl Into<Key>,
        context: Option<&Context>,
    ) -> Result<i64, ClientError> {
        clear(&self.0, key, context).await
    }

    /// Sets a counter in a strict table. If `min` is given, later operations that would go below it
    /// fail with [`ErrorKind::OperationRefused`](crate::ErrorKind::OperationRefused).
    pub async fn set(
        &self,
        key: impl Into<Key>,
        value: i64,
        min: Option<i64>,
    ) -> Result<i64, ClientError> {
        let mut operation = json!({"set": value});
        if let Some(min) = min {
            operation["min"] = min.into();
        }
        operate(&self.0, key, operation).await
    }
}

impl Sets {
    /// Returns the values in a set.
    pub async fn get<T: DeserializeOwned>(
        &self,
        key: impl Into<Key>,
    ) -> Result<Vec<T>, ClientError> {
        value_or_default(&self.0.get(key).await?)
    }

    /// Adds values to a set.
    pub async fn add<T: Serialize + DeserializeOwned>(
        &self,
        key: impl Into<Key>,
        values: &[T],
    ) -> Result<Vec<T>, ClientError> {
        operate(&self.0, key, json!({"add_all": to_value(&values)?})).await
    }

    /// Removes values from a set.
    pub async fn remove<T: Serialize + DeserializeOwned>(
        &self,
        key: impl Into<Key>,
        values: &[T],
    ) -> Result<Vec<T>, ClientError> {
        operate(&self.0, key, json!({"remove_all": to_value(&values)?})).await
    }

    /// Applies up to 1,000 operations, such as `json!({"add": "red"})`, atomically and in order.
    /// One [idempotency key](Call::idempotency_key) covers them all.
    pub fn apply<T: DeserializeOwned>(
        &self,
        key: impl Into<Key>,
        operations: impl IntoIterator<Item = Value>,
    ) -> Call<Vec<T>> {
        apply(&self.0, key, operations)
    }

    /// Removes all values, or with a `context` only those that its read returned. Returns what
    /// remains.
    pub async fn clear<T: DeserializeOwned>(
        &self,
        key: impl Into<Key>,
        context: Option<&Context>,
    ) -> Result<Vec<T>, ClientError> {
        clear(&self.0, key, context).await
    }
}

impl Maps {
    /// Returns the fields of a map.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Map<String, Value>, ClientError> {
        value_or_default(&self.0.get(key).await?)
    }

    /// Sets the given fields in one operation and leaves the others unchanged.
    pub async fn set(
        &self,
        key: impl Into<Key>,
        fields: Value,
    ) -> Result<Map<String, Value>, ClientError> {
        operate(&self.0, key, json!({"set": fields})).await
    }

    /// Removes fields from a map.
    pub async fn unset(
        &self,
        key: impl Into<Key>,
        fields: &[&str],
    ) -> Result<Map<String, Value>, ClientError> {
        operate(&self.0, key, json!({"unset": fields})).await
    }

    /// Applies up to 1,000 operations, such as `json!({"unset": ["age"]})`, atomically and in order.
    /// One [idempotency key](Call::idempotency_key) covers them all.
    pub fn apply(
        &self,
        key: impl Into<Key>,
        operations: impl IntoIterator<Item = Value>,
    ) -> Call<Map<String, Value>> {
        apply(&self.0, key, operations)
    }

    /// Removes all fields, or with a `context` only those that its read returned. Returns what
    /// remains.
    pub async fn clear(
        &self,
        key: impl Into<Key>,
        context: Option<&Context>,
    ) -> Result<Map<String, Value>, ClientError> {
        clear(&self.0, key, context).await
    }
}
