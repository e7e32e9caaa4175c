//! The flags that confirm a destructive or risky change. Commands never prompt, so they behave the
//! same in a terminal and in a script.

use clap::Args;
use kinfold_client::Request;

use super::error::CliError;

/// The confirmation flags, which are the same for every command that needs confirmation.
#[derive(Args, Debug)]
pub struct ConfirmArgs {
    /// Confirm a change that may delete, alter or invalidate stored data
    #[arg(long)]
    yes: bool,
    /// Like --yes, but fail unless the command applies to this name
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
}

impl ConfirmArgs {
    /// Returns whether a change to `name` is confirmed. Fails if `--confirm` has another name.
    pub fn is_confirmed(&self, name: &str) -> Result<bool, CliError> {
        match &self.confirm {
            Some(other) if other != name => Err(CliError::Usage(format!(
                "--confirm is {other:?}, but this command changes {name:?}; nothing was changed"
            ))),
            confirm => Ok(self.yes || confirm.is_some()),
        }
    }

    /// Fails with a message that starts with `consequence`, unless the change is confirmed.
    pub fn require(&self, name: &str, consequence: &str) -> Result<(), CliError> {
        if self.is_confirmed(name)? {
            return Ok(());
        }
        Err(CliError::Usage(format!("{consequence}; to proceed, add --yes or --confirm {name}")))
    }

    /// Adds the `confirm` parameter to a request if the change is confirmed.
    pub fn apply(&self, request: Request, name: &str) -> Result<Request, CliError> {
        Ok(if self.is_confirmed(name)? { request.query("confirm", name) } else { request })
    }
}
