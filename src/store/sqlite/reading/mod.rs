//! The store's read path: point reads on the calling thread ([`inline`]) or on reader threads
//! ([`reader`]), multi-row reads ([`scanner`]), strict-table scans ([`strict_scans`]) and the
//! change feed ([`change_feed`]). [`state_cache`] serves digest reads from memory.

pub mod changes;
mod copies;
pub mod here;
mod lists;
pub mod reader;
pub mod states;
pub mod walk;
