//! Full-tier integration tests on real server processes, disks and networks.
//!
//! `scripts/test-all` runs them; a plain `cargo test` neither builds nor runs them. They share one
//! binary because they mostly wait for nodes, and can do so in parallel. `cargo test --test program
//! -- faults::disks` runs the tests of one file.

mod common;

mod access;
mod ambiguous_writes;
mod backup;
mod bench;
mod change_feed;
mod cli;
mod config_files;
mod config_modules;
mod data_types;
mod documents;
mod dry_run;
mod durability;
mod expiry;
mod explain;
mod faults;
mod identity;
mod items;
mod membership;
mod module_authoring;
mod module_lifecycle;
mod quorums;
mod reconcilers;
mod replication;
#[cfg(target_os = "linux")]
mod request_memory;
mod scans_and_batches;
mod strict;
mod table_changes;
mod texts;
mod threads;
mod upgrade;
