//! A module that exports only `validate`.

use kinfold_accounts::BalanceRule;

kinfold_reconciler::export_validator!(BalanceRule);
