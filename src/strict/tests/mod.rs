//! Tests that span the modules of this crate.

pub(crate) mod pins;
