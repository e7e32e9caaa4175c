//! Read-modify-write of a single item, with retries.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::headers::is_json;
use crate::retry::random;
use crate::stored_numbers::{self, Ambiguous, Version};
use crate::{ClientError, Context, Found, Item, Key, Problem, Table};

/// Maximum attempts of an update in an eventual table. A retry is needed only if concurrent writers
/// reach `max_siblings` or the item expires.
const MAX_UPDATE_ATTEMPTS: usize = 10;
/// Maximum compare-and-swap attempts in a strict table, enough for dozens of competing clients.
const MAX_CAS_ATTEMPTS: usize = 100;
/// Upper bound of the random delay before a retry. In total, the delays outlast the one second for
/// which an expired item may remain visible.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(400);

/// Returns the attempt limit for an update that failed with `problem`, or 0 if it is not retryable.
fn max_attempts_for(problem: &Problem) -> usize {
    match &*problem.code {
        // Another client has changed the item of a strict table since the read.
        "precondition_failed" => MAX_CAS_ATTEMPTS,
        // Another read could return this change, which would then be applied twice.
        _ if problem.may_be_stored() => 0,
        // The next attempt reads and merges the siblings, or reads a version that is still available.
        "too_many_siblings" | "version_too_old" => MAX_UPDATE_ATTEMPTS,
        _ => 0,
    }
}

fn to_json(value: &impl Serialize) -> Result<String, ClientError> {
    serde_json::to_string(value).map_err(|source| ClientError::NotJson { source })
}

/// Returns the JSON of an item's new value, in which unchanged numbers keep their stored digits. `seen`
/// has the JSON of each version that the caller received.
fn encode(value: &impl Serialize, item: &Item, seen: &[String]) -> Result<Bytes, ClientError> {
    let versions = item.values().zip(seen).filter_map(|(stored, seen)| {
        Some(Version { stored: str::from_utf8(&stored.bytes).ok()?.trim(), seen })
    });
    match stored_numbers::restore(&to_json(value)?, &Vec::from_iter(versions)) {
        Ok(json) => Ok(json.into()),
        Err(Ambiguous(first, second)) => {
            let detail = format!(
                "the stored numbers {first} and {second} are the same float, so nothing was written; \
                 read them into an exact type, or use patch()"
            );
            Err(ClientError::Refused(Problem::bad_request(&detail).with_nothing_stored()))
        }
    }
}

impl Table {
    /// Reads a JSON item, computes a new value with `change` and writes it in place of the versions
    /// read. Returns the written value. `change` receives no versions if the item does not exist
    /// and several if it has siblings, and is called again on each retry.
    ///
    /// Concurrent updates are not lost: they become siblings, which the next update merges. In an
    /// `lww` table only one of them survives, so use `json`, which merges them by field. The
    /// item keeps its expiry time, and the numbers that `change` leaves alone keep their digits.
    pub async fn update<T>(
        &self,
        key: impl Into<Key>,
        mut change: impl FnMut(Vec<T>) -> T,
    ) -> Result<T, ClientError>
    where
        T: Serialize + DeserializeOwned,
    {
        let key = key.into();
        for attempt in 1.. {
            let item = self.get(key.clone()).await?;
            let versions = item.values().map(|value| value.json());
            let versions: Vec<T> = versions.collect::<Result<_, _>>()?;
            let seen: Vec<String> = versions.iter().map(to_json).collect::<Result<_, _>>()?;
            let value = change(versions);
            match self.replace(&key, &item, encode(&value, &item, &seen)?).await {
                // The edit of a text or list is stored, and the caller needs no new context.
                Err(ClientError::Refused(problem)) if problem.code == "stored_before" => {
                    return Ok(value);
                }
                Err(ClientError::Refused(problem)) if attempt < max_attempts_for(&problem) => {}
                result => return result.map(|_| value),
            }
            sleep(MAX_RETRY_DELAY.mul_f64(random())).await;
        }
        unreachable!("the last attempt always returns")
    }

    /// Writes the new JSON of an item that was read, which keeps its expiry time and JSON media type.
    async fn replace(&self, key: &Key, item: &Item, json: Bytes) -> Result<Context, ClientError> {
        let content_type = match &item.found {
            Found::Value(value) if is_json(&value.content_type) => &value.content_type,
            _ => "application/json",
        };
        let put = self.put(key.clone(), json).context(item.context());
        put.content_type(content_type).expires("keep").await
    }
}
