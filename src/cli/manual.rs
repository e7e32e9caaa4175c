//! Generates shell completions and man pages for packaging.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::Cli;
use super::error::CliError;

/// Print shell completions
#[derive(Args, Debug)]
pub struct CompletionsArgs {
    shell: Shell,
}

/// Generate a man page for each command
#[derive(Args, Debug)]
pub struct ManArgs {
    /// Output directory; created if it does not exist
    folder: PathBuf,
}

pub fn completions(args: &CompletionsArgs) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "kinfold", &mut script);
    std::io::Write::write_all(&mut std::io::stdout(), &script)
        .map_err(|source| CliError::Output { source })
}

pub fn man(args: &ManArgs) -> Result<(), CliError> {
    let write_result = std::fs::create_dir_all(&args.folder)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &args.folder));
    write_result.map_err(|source| CliError::File { path: args.folder.clone(), source })
}
