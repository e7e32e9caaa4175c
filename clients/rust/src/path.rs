//! URL path construction, shared by nodes and clients.

pub use kinfold_net::path::{item_path, segment};
