//! A merge that is not commutative. It has no samples, and rejects all generic ones.

use kinfold_reconciler::{Item, Outcome, Reconciler, Sibling, fold_values};

struct LastAccountNumber;

impl Reconciler for LastAccountNumber {
    const SUMMARY: &str = "Keeps the last account number";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let read = |value: &[u8]| {
            let is_valid = value.starts_with(b"\"IBAN");
            is_valid.then(|| value.to_vec()).ok_or_else(|| "expected an IBAN".to_owned())
        };
        Ok(fold_values(siblings, read, |_, last| last)?.map_or(Outcome::Deleted, Outcome::Merged))
    }
}

kinfold_reconciler::export!(LastAccountNumber);
