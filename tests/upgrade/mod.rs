//! Rolling upgrades between releases, and back, while clients keep working.
//!
//! [`rolling`] covers eventual tables and [`strict_rolling`] strict ones. [`many`] and [`strict`] check
//! that new features stay unavailable until the last node is upgraded, and [`next_release`] rehearses
//! a format change.
//!
//! `tests/smoke/` checks the stored data and the API surface of earlier releases, which needs none of
//! their programs.

mod catalog;
mod clients;
mod many;
mod next_release;
mod record;
mod release;
mod rolling;
mod strict;
mod strict_rolling;
