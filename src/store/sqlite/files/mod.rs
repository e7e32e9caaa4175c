//! Management of the store's database files.
//!
//! - [`file`]: schema and connection settings. [`vfs`]: SQLite VFS shims.
//! - [`open`]: startup validation and clean shutdown. [`prefetch`]: read-ahead after startup.
//! - [`repair`] and [`wal`]: handling of corrupt files at startup. [`corruption`]: tracking of
//!   corruption found at runtime.
//! - [`page_cache`]: eviction of cached pages that a previous process failed to persist.
//! - [`peek`]: reading metadata without side effects. [`archive`]: moving a store into a
//!   subdirectory.
//! - [`disk_full_marker`]: recording that a full disk left the node's metadata stale.

pub mod aside;
pub mod cached;
pub mod file;
pub mod glimpse;
pub mod log;
pub mod open;
pub mod repair;
pub mod suspicion;
pub mod unrecorded;
pub mod vfs;
pub mod warm;
