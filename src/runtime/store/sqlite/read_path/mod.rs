//! The store's read path: point reads on the calling thread ([`inline`]) or on reader [`threads`]
//! ([`reader`]), multi-row reads ([`scanner`]), strict-table scans ([`strict_scans`]) and the
//! change feed ([`change_feed`]). [`state_cache`] serves digest reads from memory.

pub mod change_feed;
mod connections;
mod file_scan;
pub mod inline;
mod leaf_queries;
pub mod reader;
pub mod scanner;
mod size_estimate;
mod snapshot;
pub mod state_cache;
mod strict_scans;
pub mod threads;
