//! Test modules for write validation and module upgrades. Each file in `examples/` is one module.
//!
//! An account's state is `{"balance":5}` in format 1 and `{"cents":500}` in format 2.

use kinfold_reconciler::json::{canonical, parse};
use kinfold_reconciler::{Event, Item, JsonStrictType, JsonValidator, Migration, SampleRng};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A stored representation of a balance.
pub trait Format: Default + Serialize + DeserializeOwned {
    /// The format number that views report.
    const NUMBER: u8;

    /// Returns `None` if the format cannot represent the balance.
    fn from_balance(balance: i64) -> Option<Self>;

    /// Returns the balance in whole units.
    fn balance(&self) -> i64;
}

/// Format 1. A signed `N` allows overdrafts.
#[derive(Default, Serialize, Deserialize)]
pub struct Units<N = u32> {
    balance: N,
}

impl<N> Format for Units<N>
where
    N: Copy + Default + Serialize + DeserializeOwned + TryFrom<i64> + Into<i64>,
{
    const NUMBER: u8 = 1;

    fn from_balance(balance: i64) -> Option<Self> {
        Some(Units { balance: balance.try_into().ok()? })
    }

    fn balance(&self) -> i64 {
        self.balance.into()
    }
}

/// Format 2.
#[derive(Default, Serialize, Deserialize)]
pub struct Cents {
    cents: i64,
}

impl Format for Cents {
    const NUMBER: u8 = 2;

    fn from_balance(balance: i64) -> Option<Self> {
        u32::try_from(balance).is_ok().then(|| Cents { cents: balance * 100 })
    }

    fn balance(&self) -> i64 {
        self.cents / 100
    }
}

/// A strict account that stores its state in format `F`.
#[derive(Default, Serialize, Deserialize)]
pub struct Account<F>(F);

/// An operation on an account.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Deposit(u32),
    Withdraw(u32),
}

/// The view of an account. `format` shows which version rendered it.
#[derive(Serialize)]
pub struct AccountView {
    balance: i64,
    format: u8,
}

impl<F: Format> JsonStrictType for Account<F> {
    type Operation = Operation;
    type View = AccountView;

    const SUMMARY: &'static str = "An account";
    const EXPECTED: &'static str = r#"an operation is {"deposit":10} or {"withdraw":10}"#;

    fn apply(&mut self, operation: Operation, _: &Event) -> Result<(), String> {
        let balance = self.0.balance();
        let new_balance = match operation {
            Operation::Deposit(amount) => balance + i64::from(amount),
            Operation::Withdraw(amount) => balance - i64::from(amount),
        };
        self.0 = F::from_balance(new_balance).ok_or_else(|| format!("the balance is {balance}"))?;
        Ok(())
    }

    fn view(&self) -> AccountView {
        AccountView { balance: self.0.balance(), format: F::NUMBER }
    }

    fn sample(rng: &mut SampleRng) -> Operation {
        let amount = rng.pick(&[1, 5, 20, 500]);
        match rng.below(2) {
            0 => Operation::Deposit(amount),
            _ => Operation::Withdraw(amount),
        }
    }
}

impl<F: Format> Migration for Account<F> {
    fn migrate(_: &Item, state: &[u8]) -> Result<Vec<u8>, String> {
        const UNKNOWN: &str = "unknown state format";
        let balance = match parse::<Cents>(state, UNKNOWN) {
            Ok(cents) => cents.balance(),
            Err(_) => parse::<Units>(state, UNKNOWN)?.balance(),
        };
        canonical(&F::from_balance(balance).ok_or(UNKNOWN)?)
    }
}

/// A validator: a balance never goes below zero, and a non-empty account cannot be deleted or expire.
#[derive(Deserialize)]
pub struct BalanceRule {
    balance: Option<f64>,
    /// Makes the validator panic.
    #[serde(default)]
    trap: bool,
    /// Makes the validator run out of fuel.
    #[serde(default)]
    spin: bool,
}

impl JsonValidator for BalanceRule {
    const EXPECTED: &str = "an account needs a numeric balance";

    fn check(_: &Item, old: Option<Self>, new: Option<Self>) -> Result<(), String> {
        let Some(new) = new else {
            return match old.and_then(|old| old.balance) {
                None | Some(0.0) => Ok(()),
                Some(balance) => Err(format!("the account still holds {balance}")),
            };
        };
        assert!(!new.trap, "the value has `trap` set");
        while std::hint::black_box(new.spin) {}
        if new.balance.ok_or(Self::EXPECTED)? < 0.0 {
            return Err("the balance cannot go below zero".to_owned());
        }
        Ok(())
    }

    fn check_ttl(_: &Item, new: Self, ttl: std::time::Duration) -> Result<(), String> {
        match new.balance {
            None | Some(0.0) => Ok(()),
            Some(_) => Err(format!("a funded account cannot expire in {} ms", ttl.as_millis())),
        }
    }
}
