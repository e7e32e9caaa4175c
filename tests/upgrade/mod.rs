//! Tests upgrades on real processes.
//!
//! [`rolling`] upgrades a cluster from the previous release under load. The smoke tests and
//! [`schemas`] check the stored data of every release, which needs none of their binaries.

mod catalog;
mod clients;
mod expiry;
mod history;
mod linked_sites;
mod older_members;
mod operation_arrays;
mod peer_tls;
mod provisional_clusters;
mod release;
mod rolling;
mod rounds;
mod schemas;
