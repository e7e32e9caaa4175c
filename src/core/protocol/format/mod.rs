//! Versioned storage and wire formats; see [`kinfold_causality::format`].

pub mod backup_stream;
pub mod frame;
pub mod operation_body;
pub mod samples;
mod well_formed;

pub use kinfold_cluster::format::*;

#[cfg(test)]
mod tests {
    mod pins;
}
