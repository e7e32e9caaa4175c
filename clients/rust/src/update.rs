//! Read-modify-write of a single item, with retries.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::retry::random;
use crate::{ClientError, Found, Item, Key, Problem, Table, wall_clock};

/// Maximum attempts of an update in an eventual table. A retry is needed only if concurrent writers
/// reach `max_siblings` or the item expires.
const MAX_UPDATE_ATTEMPTS: usize = 10;
/// Maximum compare-and-swap attempts in a strict table, enough for dozens of competing clients.
const MAX_CAS_ATTEMPTS: usize = 100;
/// Upper bound of the random delay before a retry. In total, the delays outlast the one second for
/// which an expired item may remain visible.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(400);
/// Allowance for the local clock's error when deciding whether an item may have expired.
const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(60);

/// Returns the attempt limit for an update that failed with `problem`, or 0 if it is not retryable.
fn max_attempts_for(problem: &Problem, item: &Item) -> usize {
    let is_retryable = match &*problem.code {
        // Retry on a strict table: another client changed the item after this client read it.
        "precondition_failed" => return MAX_CAS_ATTEMPTS,
        // Retry: concurrent writers created too many siblings, which the next attempt reads and
        // merges.
        "too_many_siblings" => true,
        // The document has changed too much since the read.
        "version_too_old" => true,
        // Retry only if the item may have expired since the read. The next attempt then finds the
        // item absent.
        "bad_request" => {
            let expiry = item.expires.as_deref().map(humantime::parse_rfc3339_weak);
            matches!(expiry, Some(Ok(expiry)) if expiry < wall_clock::now() + CLOCK_SKEW_TOLERANCE)
        }
        _ => false,
    };
    if is_retryable { MAX_UPDATE_ATTEMPTS } else { 0 }
}

impl Table {
    /// Reads a JSON item, computes a new value with `change` and writes it in place of the versions
    /// read. Returns the written value. `change` receives no versions if the item does not exist
    /// and several if it has siblings, and is called again on each retry.
    ///
    /// Concurrent updates are not lost: they become siblings, which the next update merges. In an
    /// `lww` table only one of them survives, so use `json`, which merges them by field. The
    /// item's expiry time is preserved.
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
            let value = change(versions.collect::<Result<_, _>>()?);
            let body = serde_json::to_vec(&value);
            let body = body.map_err(|source| ClientError::NotJson { source })?;
            // Preserve the expiry of an existing item. A new item gets the table's default.
            let exists = !matches!(item.found, Found::Absent);
            let expiry = exists.then(|| item.expires.as_deref().unwrap_or("never"));
            let put = self.put(key.clone(), body).context(item.context());
            let put = put.expires_if_set(expiry);
            match put.content_type("application/json").await {
                // The edit of a text or list is stored, and the caller needs no new context.
                Err(ClientError::Refused(problem)) if problem.code == "stored_before" => {
                    return Ok(value);
                }
                Err(ClientError::Refused(problem))
                    if attempt < max_attempts_for(&problem, &item) => {}
                result => return result.map(|_| value),
            }
            sleep(MAX_RETRY_DELAY.mul_f64(random())).await;
        }
        unreachable!("the last attempt always returns")
    }
}
