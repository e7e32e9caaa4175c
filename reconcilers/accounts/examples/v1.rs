//! An account in format 1, without a migration.

use kinfold_accounts::{Account, Units};

kinfold_reconciler::export_strict_type!(Account<Units>);
