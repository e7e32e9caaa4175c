//! Paginated reads of multiple items: scans, range queries and change feeds.
//!
//! A scan visits partitions in order ([`page`]), and reads each batch of keys from R primaries
//! ([`range_read`]). Merkle bucket hashes ([`bucket_hashes`]) let incremental backups skip
//! unchanged data. [`change_feed`] serves change feed consumers.

pub(super) mod bucket_hashes;
pub(super) mod change_feed;
pub(super) mod page;
mod range_read;
mod read_ahead;
mod renderer;
