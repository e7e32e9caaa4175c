//! An account that migrates its state to format 2.

use kinfold_accounts::{Account, Cents};

kinfold_reconciler::export_strict_type!(Account<Cents>);
kinfold_reconciler::export_migration!(Account<Cents>);
