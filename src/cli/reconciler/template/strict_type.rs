//! NAME: a purse whose balance cannot go negative. Replace it with your own data type.
//!
//! In a strict table, each item has a single state, and operations are applied to it serially,
//! exactly once. There is nothing to merge, and `apply` can enforce invariants: a rejected
//! operation has no effect.
//!
//! A client that sends `{"withdraw":11}` gets the result of `view`, or 409 with the rejection
//! message. A malformed operation gets 400.
//!
//! `cargo test` applies random sequences of operations to find panics.

#![forbid(unsafe_code)]

// `kinfold reconciler dry-run` shows the debug output that a module prints with this macro.
#[allow(unused_imports)]
use kinfold_reconciler::println;
use kinfold_reconciler::{Event, JsonStrictType, SampleRng};
use serde::{Deserialize, Serialize};

/// The stored state. A new item starts from the `Default` value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Purse {
    coins: u64,
}

/// The operations that clients can send.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Deposit(u32),
    Withdraw(u32),
}

impl JsonStrictType for Purse {
    type Operation = Operation;
    type View = u64;

    const SUMMARY: &str = "A purse whose balance cannot go negative";
    /// Prefix of the error message that a client gets for a malformed operation.
    const EXPECTED: &str = r#"an operation is {"deposit":10} or {"withdraw":10}"#;

    /// Applies one operation. Returning an error rejects the operation and sends the message to the
    /// client.
    fn apply(&mut self, operation: Operation, _: &Event) -> Result<(), String> {
        let left = match operation {
            Operation::Deposit(coins) => self.coins.checked_add(coins.into()),
            // Fails if the balance would become negative.
            Operation::Withdraw(coins) => self.coins.checked_sub(coins.into()),
        };
        self.coins = left.ok_or_else(|| format!("the purse holds {} coins", self.coins))?;
        Ok(())
    }

    /// Returns the value that clients read: the balance.
    fn view(&self) -> u64 {
        self.coins
    }

    /// Generates a random operation for the property tests. Some generated withdrawals exceed the
    /// balance, so that rejections are tested too.
    fn sample(rng: &mut SampleRng) -> Operation {
        let coins = rng.below(5) as u32;
        match rng.below(2) {
            0 => Operation::Deposit(coins),
            _ => Operation::Withdraw(coins),
        }
    }
}

kinfold_reconciler::export_strict_type!(Purse);

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing;

    use super::*;

    #[test]
    fn overdraft_is_rejected() {
        let mut purse = Purse { coins: 10 };
        let mut apply = |operation| purse.apply(operation, &testing::event(1, 1));
        assert_eq!(apply(Operation::Withdraw(7)), Ok(()));
        assert_eq!(
            apply(Operation::Withdraw(7)),
            Err("the purse holds 3 coins".to_owned())
        );
        assert_eq!(purse.view(), 3);
    }

    /// Applies random operations, and fails if any panics or is nondeterministic.
    #[test]
    fn data_type_passes_law_check() {
        testing::check_strict_type::<Purse>();
    }
}
