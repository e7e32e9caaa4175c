//! Management of the store's database files.
//!
//! - [`file`]: schema and connection settings. [`vfs`]: SQLite VFS shims.
//! - [`open`]: startup validation and clean shutdown. [`prefetch`]: read-ahead after startup.
//! - [`repair`], [`salvage`] and [`wal`]: handling of corrupt files at startup. [`corruption`]:
//!   tracking of corruption found at runtime. [`definitions`]: detection of damaged table
//!   definitions.
//! - [`tables`]: what the loss of each SQL table means.
//! - [`generations`]: detection of a file that was replaced by an older copy.
//! - [`page_cache`]: eviction of cached pages that a previous process failed to persist.
//! - [`peek`]: reading metadata without side effects. [`archive`]: moving a store into a
//!   subdirectory.
//! - [`vacuum`]: offline rewriting of the files, which lets older files shrink.
//! - [`disk_full_marker`]: recording that a full disk left the node's metadata stale.

pub mod archive;
pub mod corruption;
pub mod definitions;
pub mod disk_full_marker;
pub mod file;
pub mod generations;
pub mod open;
pub mod page_cache;
pub mod peek;
pub mod prefetch;
pub mod repair;
pub mod salvage;
pub mod system;
pub mod tables;
pub mod vacuum;
pub mod vfs;
pub mod wal;
