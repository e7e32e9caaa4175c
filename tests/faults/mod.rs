//! Fault injection on real nodes: killed, paused and partitioned processes; disks that are full,
//! lose writes or are wiped; and clock skew.
//!
//! Each test starts real `kinfold serve` processes, runs a client workload against all of them
//! while injecting faults, heals the cluster and waits for convergence. It then checks the client
//! history ([`checker`]): every acknowledged write is present or superseded, no other value
//! appears, and counters have the right totals. If the machine cannot inject a fault (no mounts,
//! network namespaces or C compiler), the test prints a `SKIPPED` line, even when output is
//! captured.
//!
//! The short tests run in the full tier. The long test injects random faults for a given time and
//! prints its seed: `KINFOLD_MINUTES=30 cargo test --test program -- --ignored --nocapture
//! faults::long`. `KINFOLD_SEED` replays a seed's faults, though not their exact
//! interleaving with client requests.

mod checker;
mod clocks;
mod data_loss;
mod delayed_requests;
mod disk_loss;
mod disks;
mod external_readers;
mod full_items;
pub mod heal;
mod hot_items;
mod isolation;
mod kills;
mod latency;
mod long;
mod network;
mod overload;
mod partitions;
mod pauses;
mod power;
mod power_outage;
mod runbooks;
mod shim;
mod startup;
mod stored_keys;
mod stored_trees;
mod strict;
mod strict_faults;
mod table_creation;
mod undo_log;
mod workload;
