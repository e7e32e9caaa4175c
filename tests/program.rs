//! The program as its users have it: real processes on this machine's disks and network.
//!
//! All of it is one binary. These tests mostly wait for nodes, and in one binary they wait side by
//! side. `cargo test --test program -- faults::late` runs those of one file.

mod common;

mod access;
mod author;
mod backup;
mod bench;
mod changes;
mod cli;
mod data_types;
mod dry_run;
mod durability;
mod expiry;
mod explain;
mod faults;
mod identity;
mod instructions_book;
mod items;
mod lifecycle;
mod many;
mod membership;
mod quorums;
mod reconcilers;
mod strict;
mod texts;
mod upgrade;
