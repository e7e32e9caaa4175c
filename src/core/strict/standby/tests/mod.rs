//! Tests of the standby's state machine and formats.

mod model;
mod pins;
mod promotion;
mod source;
mod timeline;
