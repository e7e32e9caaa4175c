//! The files that packages install beside the program: shell completions and man pages.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::Cli;
use super::error::CliError;

/// Prints what a shell needs to complete commands and flags
#[derive(Args, Debug)]
pub struct CompletionsArgs {
    shell: Shell,
}

/// Writes a man page for each command
#[derive(Args, Debug)]
pub struct ManArgs {
    /// The folder that they go to; it is made when it is missing
    folder: PathBuf,
}

pub fn completions(args: &CompletionsArgs) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "kinfold", &mut script);
    std::io::Write::write_all(&mut std::io::stdout(), &script)
        .map_err(|source| CliError::Output { source })
}

pub fn man(args: &ManArgs) -> Result<(), CliError> {
    let written = std::fs::create_dir_all(&args.folder)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &args.folder));
    written.map_err(|source| CliError::File { path: args.folder.clone(), source })
}
