//! The store's write path. Each database file has a [`writer`] thread that groups queued writes
//! ([`write_op`]) into transactions ([`batch`]) and updates the key index lazily ([`indexing`]). It
//! keeps prepared [`statements`], a [`bloom_filter`] and a [`commit_latency`] histogram. A separate
//! thread runs WAL [`checkpoints`], and [`disk_reserve`] keeps space free for deletions.
//! [`corrupt_pages`] lets it keep writing to a corrupt file.

pub mod batch;
pub mod bloom_filter;
pub mod change_log;
pub mod checkpoints;
pub mod commit_latency;
pub mod corrupt_pages;
pub mod disk_reserve;
pub mod indexing;
mod removal;
pub mod statements;
pub mod write_op;
pub mod writer;
