//! The store's write path. Each database file has a [`writer`] thread that groups queued writes
//! ([`write_op`]) into transactions ([`batch`]) and updates the key index lazily ([`indexing`]). It
//! keeps prepared [`statements`], a [`bloom_filter`] and a [`commit_latency`] histogram. A separate
//! thread runs WAL [`checkpoints`], and [`disk_reserve`] keeps space free for deletions.

pub mod batch;
pub mod change;
pub mod checkpoints;
pub mod filing;
pub mod filter;
pub mod logging;
mod removal;
pub mod reserve;
pub mod times;
pub mod tools;
pub mod writer;
