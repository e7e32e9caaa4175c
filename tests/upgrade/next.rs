//! Entry point of the simulated next release: the current code built with the `next-release`
//! feature.

use std::process::ExitCode;

fn main() -> ExitCode {
    kinfold::cli::run(std::env::args_os())
}
