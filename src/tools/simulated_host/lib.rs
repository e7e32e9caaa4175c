//! Runs the SQLite store deterministically.
