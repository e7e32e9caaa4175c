//! `kinfold reconciler pull`: downloads a module.

use std::path::PathBuf;

use clap::Args;
use hyper::header::ACCEPT;
use kinfold_client::Request;
use kinfold_cluster::catalog::Digest;
use serde_json::json;

use super::rollback::find_digest;
use super::{reconciler_path, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};

#[derive(Args, Debug)]
pub struct PullArgs {
    /// Name of the module
    name: String,
    /// File to create or overwrite
    file: PathBuf,
    /// Digest prefix of the version [default: the current version]
    #[arg(long)]
    digest: Option<String>,
}

pub async fn run(global_args: &GlobalArgs, args: PullArgs) -> Result<(), CliError> {
    let (output, client, name) = (global_args.output(), global_args.client()?, &args.name);
    let mut request = Request::get(reconciler_path(name)).header(ACCEPT, "application/wasm")?;
    if let Some(prefix) = &args.digest {
        request = request.query("digest", &find_digest(&client, name, prefix).await?);
    }
    let module = expect_success(client.send(request).await?)?.body;
    std::fs::write(&args.file, &module)
        .map_err(|source| CliError::File { path: args.file.clone(), source })?;
    let (digest, file) = (json!(Digest::of(&module).to_string()), args.file.to_string_lossy());
    if output.json {
        return output.json(&json!({"name": name, "digest": digest, "file": file}));
    }
    output.line(&format!("saved {name} {} to {file}", short_digest(&digest)))
}
