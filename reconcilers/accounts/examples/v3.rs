//! An account that migrates its state back to format 1, and is also a validator.

use kinfold_accounts::{Account, BalanceRule, Units};

kinfold_reconciler::export_strict_type!(Account<Units>);
kinfold_reconciler::export_migration!(Account<Units>);
kinfold_reconciler::export_validator!(BalanceRule);
