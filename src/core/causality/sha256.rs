//! SHA-256 for the hashes that every write computes.
//!
//! `ring` has vector code for CPUs without SHA instructions, where it is twice as fast as `sha2`.

use ring::digest::{Context, Digest, SHA256, digest};

fn to_array(digest: &Digest) -> [u8; 32] {
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the hash of `bytes`.
pub fn hash(bytes: &[u8]) -> [u8; 32] {
    to_array(&digest(&SHA256, bytes))
}

/// Returns the hash of `parts`, each prefixed with its length.
pub fn hash_parts(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    to_array(&context.finish())
}
