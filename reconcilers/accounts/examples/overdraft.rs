//! A faulty upgrade of `v1` that allows negative balances, which `v1` cannot read.

use kinfold_accounts::{Account, Units};

kinfold_reconciler::export_strict_type!(Account<Units<i64>>);
