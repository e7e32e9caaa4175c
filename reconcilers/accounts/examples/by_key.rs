//! A merge that adds the numbers in the table `totals` and under keys that start with `total:`, which is
//! not idempotent. Elsewhere, it keeps the maximum.

use kinfold_reconciler::{Item, Outcome, Reconciler, Sibling, fold_values};

struct ByKey;

impl Reconciler for ByKey {
    const SUMMARY: &str = "Adds totals, and keeps the maximum of other numbers";

    fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let read = |value: &[u8]| {
            let number = str::from_utf8(value).ok().and_then(|text| text.parse::<u32>().ok());
            number.ok_or_else(|| "expected a number".to_owned())
        };
        let is_total = item.partition_key.starts_with(b"total:") || item.table == "totals";
        let join = if is_total { u32::wrapping_add } else { u32::max };
        let merged = fold_values(siblings, read, join)?;
        Ok(merged.map_or(Outcome::Deleted, |number| Outcome::Merged(number.to_string().into())))
    }
}

kinfold_reconciler::export!(ByKey);
kinfold_reconciler::declare_memory!(32 << 20);
