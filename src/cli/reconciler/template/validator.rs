//! NAME: a balance never goes below zero, and a non-empty account cannot be deleted or expire.
//! Replace these rules with your own.
//!
//! A node calls `check` before every client write. A rejected write has no effect, and the client
//! gets 422 with the message. In strict and DynamoDB tables, the check is atomic with the write.

#![forbid(unsafe_code)]

use std::time::Duration;

use kinfold_reconciler::{Item, JsonValidator};
use serde::Deserialize;

/// The fields that the rules need. Other fields are ignored.
#[derive(Debug, Deserialize)]
pub struct Account {
    balance: i64,
}

impl JsonValidator for Account {
    /// Prefix of the error message that a client gets for a malformed value.
    const EXPECTED: &str = r#"an account looks like {"balance":10}"#;

    /// `new` is `None` for a delete. `old` is `None` if there is no item, and always in eventual
    /// tables.
    fn check(_: &Item, old: Option<Self>, new: Option<Self>) -> Result<(), String> {
        match (old, new) {
            (_, Some(new)) if new.balance < 0 => Err("the balance cannot go below zero".to_owned()),
            (Some(old), None) if old.balance != 0 => {
                Err(format!("the account still holds {}", old.balance))
            }
            _ => Ok(()),
        }
    }

    /// Called after `check` if the write has a TTL. Expiry deletes an item without calling `check`.
    fn check_ttl(_: &Item, new: Self, _: Duration) -> Result<(), String> {
        match new.balance {
            0 => Ok(()),
            balance => Err(format!("an account that holds {balance} cannot expire")),
        }
    }
}

kinfold_reconciler::export_validator!(Account);

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing;

    use super::*;

    const EMPTY: &str = r#"{"balance":0}"#;
    const FUNDED: &str = r#"{"balance":5}"#;
    const OVERDRAWN: &str = r#"{"balance":-1}"#;

    #[test]
    fn negative_balance_is_rejected() {
        assert_eq!(testing::validate::<Account>(None, Some(FUNDED)), Ok(()));
        assert!(testing::validate::<Account>(Some(FUNDED), Some(OVERDRAWN)).is_err());
    }

    #[test]
    fn only_empty_account_can_be_deleted() {
        assert_eq!(testing::validate::<Account>(Some(EMPTY), None), Ok(()));
        assert!(testing::validate::<Account>(Some(FUNDED), None).is_err());
    }

    #[test]
    fn only_empty_account_can_expire() {
        let ttl = Duration::from_secs(1);
        assert_eq!(testing::validate_ttl::<Account>(EMPTY, ttl), Ok(()));
        assert!(testing::validate_ttl::<Account>(FUNDED, ttl).is_err());
    }

    /// Fails if `check` panics on any combination of these values.
    #[test]
    fn validator_passes_law_check() {
        testing::check_validator::<Account>(&[EMPTY, FUNDED, OVERDRAWN]);
    }
}
