//! Tests rolling upgrades and downgrades under client traffic.
//!
//! [`rolling`] covers eventual tables and [`strict_rolling`] strict ones. [`scans_and_batches`] and
//! [`strict`] check that new features stay unavailable until the last node is upgraded, and
//! [`next_release`] simulates a format change.
//!
//! The smoke tests check the stored data and API surface of earlier releases, which needs none of
//! their binaries.

mod catalog;
mod clients;
mod config_files;
mod documents;
mod ensure_table;
mod history;
mod items;
mod linked_sites;
mod next_release;
mod peer_tls;
mod provisional_clusters;
mod release;
mod rolling;
mod scans_and_batches;
mod schemas;
mod stored_trees;
mod strict;
mod strict_rolling;
