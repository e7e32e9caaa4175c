//! `kinfold vacuum`: shrinks and converts the database files of a stopped node.

use std::path::PathBuf;

use clap::Args;
use kinfold_store::sqlite::{VacuumedFile, vacuum_store};
use serde_json::json;

use super::GlobalArgs;
use super::error::CliError;

const HELP: &str = "\
Stop the node first. Each file is replaced with a compact copy, which from then on shrinks in the
background. The disk needs free space for the live data of one file; this is checked before each
copy. The command is safe to interrupt.";

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub struct VacuumArgs {
    /// The node's data directory
    data_dir: PathBuf,
}

/// Rewrites the files, and prints a line as each one is finished.
pub fn run(global_args: &GlobalArgs, args: &VacuumArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let (mut files, mut print_result) = (Vec::new(), Ok(()));
    vacuum_store(&args.data_dir, |file| {
        if output.json {
            files.push(json!({
                "path": file.path.to_string_lossy(),
                "bytes_before": file.bytes_before,
                "bytes_after": file.bytes_after,
                "converted": file.is_converted,
            }));
        } else if print_result.is_ok() {
            print_result = output.line(&describe(&file));
        }
    })?;
    if output.json { output.json(&json!({"files": files})) } else { print_result }
}

fn describe(file: &VacuumedFile) -> String {
    let [before, after] =
        [file.bytes_before, file.bytes_after].map(|bytes| bytes as f64 / f64::from(1 << 20));
    let conversion = if file.is_converted { ", converted" } else { "" };
    format!("{}: {before:.1} MiB -> {after:.1} MiB{conversion}", file.path.display())
}
