//! `kinfold reconciler delete`: deletes all versions of a module, unless a table uses it.

use clap::Args;
use kinfold_client::Request;
use serde_json::json;

use super::reconciler_path;
use crate::cli::GlobalArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::{CliError, expect_success};

#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Name of the module
    name: String,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub async fn run(global_args: &GlobalArgs, args: DeleteArgs) -> Result<(), CliError> {
    let name = &args.name;
    args.confirmation.require(name, &format!("deleting {name} deletes every version of it"))?;
    let output = global_args.output();
    let request = Request::delete(reconciler_path(name)).query("confirm", name);
    expect_success(global_args.client()?.send(request).await?)?;
    if output.json {
        output.json(&json!({ "deleted": name }))
    } else {
        output.line(&format!("deleted {name}"))
    }
}
