//! Cluster metadata and the gossip protocol that replicates it.
//!
//! - [`membership`] gossips the member list, the layout and the [`catalog`] of tables, modules and
//!   access keys.
//! - [`detector`] is the failure detector. Each node decides locally which members are up.
//! - A [`layout`] assigns each partition to its primary replicas.
//! - A [`preference`] list continues around the ring after the primaries, which yields the fallback
//!   nodes for primaries that are down.
//! - [`config_file`] decides what a node's config file changes in the catalog.
//! - [`access`] defines access keys, permissions and rate limits.
//!
//! Guarantees: this crate performs no I/O, reads no clock and generates no random numbers. Metadata
//! changes converge on all nodes regardless of delivery order.

pub mod access;
pub mod catalog;
pub mod config_file;
pub mod detector;
pub mod format;
pub mod layout;
pub mod membership;
pub mod percent;
pub mod planted_bugs;
pub mod preference;
pub mod ring;
