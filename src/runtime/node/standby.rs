//! The Raft requests behind a standby in another cluster, see [`kinfold_strict::standby`].

mod export;
mod redo_log;
