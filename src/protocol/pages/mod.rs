//! Paginated reads of multiple items: scans, range queries and change feeds.
//!
//! A scan visits partitions in order ([`page`]), and reads each batch of keys from R primaries
//! ([`range_read`]). Merkle bucket hashes ([`bucket_hashes`]) let incremental backups skip
//! unchanged data. [`change_feed`] serves change feed consumers.

pub(super) mod change_readers;
pub(super) mod page;
mod run;
mod showing;
pub(super) mod sums;
