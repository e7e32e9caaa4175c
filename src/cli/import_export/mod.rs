//! `kinfold import` and `kinfold export`: move items between files and tables.
//!
//! An import finds its input (`files`, `manifest`, `definition`), parses it (`read`), validates it
//! (`source`, `target`) and then writes it (`load`, `writer`, `item_type`). `seed` does this for several
//! tables. An export reads pages (`export`) and formats them (`encode`). This module has the shared
//! helpers: retries, DynamoDB requests and checkpoints.

mod csv_cells;
mod definition;
mod diagnostics;
mod encode;
pub mod export;
mod files;
pub mod import;
mod item_type;
mod load;
mod manifest;
mod number_format;
mod plain_json;
mod pointer;
mod read;
mod rules;
pub mod seed;
mod source;
mod target;
#[cfg(test)]
mod tests;
mod writer;

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use hyper::StatusCode;
use hyper::header::HeaderName;
use indicatif::ProgressBar;
use kinfold_api::dynamodb::BEARER_AUTH_PATH;
use kinfold_base::backoff::Backoff;
use kinfold_client::path::segment;
use kinfold_client::{Client, Reply, Request};
use serde_json::Value;

use super::error::{CliError, expect_success};
use super::output::{Output, cell};

/// Maximum number of retries of a request, which take about 30 seconds in total.
const MAX_RETRIES: usize = 8;
const RETRY_DELAYS: Backoff = Backoff::from_millis(125, 16_000);

/// The file format of an import or export.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum FileFormat {
    /// DynamoDB JSON as exported to S3, with lines like {"Item":{"id":{"S":"a"}}}
    Dynamodb,
    /// One JSON object per line
    Ndjson,
    /// A header row, then one row per item
    Csv,
}

fn usage_error(text: impl std::fmt::Display) -> CliError {
    CliError::Usage(text.to_string())
}

fn file_error(path: &Path) -> impl Fn(std::io::Error) -> CliError {
    |source| CliError::File { path: path.to_owned(), source }
}

/// Calls `send`, retrying temporary failures with exponential backoff. The request must be
/// idempotent.
async fn retry_with_backoff<T, F>(mut send: impl FnMut() -> F) -> Result<T, CliError>
where
    F: Future<Output = Result<T, CliError>>,
{
    for delay in RETRY_DELAYS.take(MAX_RETRIES) {
        match send().await {
            Err(error) if error.exit_code() == super::error::EXIT_UNAVAILABLE => {
                tokio::time::sleep(delay).await;
            }
            result => return result,
        }
    }
    send().await
}

/// Builds an error for a temporary failure, which can be retried.
fn retryable_error(code: &str, detail: String) -> CliError {
    CliError::Rejected {
        status: StatusCode::SERVICE_UNAVAILABLE,
        code: code.to_owned(),
        detail,
        hint: "; rerun the command to resume, with --resume for an export".to_owned(),
    }
}

/// Calls a DynamoDB API operation. Throttling and internal errors are returned as retryable.
async fn call_dynamodb(client: &Client, operation: &str, body: &str) -> Result<Reply, CliError> {
    let request =
        Request::post(BEARER_AUTH_PATH, body.to_owned()).content_type("application/json")?;
    let target = format!("DynamoDB_20120810.{operation}");
    let request = request.header(HeaderName::from_static("x-amz-target"), &target)?;
    let reply = client.send(request).await?;
    if reply.status == StatusCode::OK {
        return Ok(reply);
    }
    let error: Value = reply.json().unwrap_or_default();
    let Some((_, code)) = error["__type"].as_str().and_then(|name| name.split_once('#')) else {
        return expect_success(reply);
    };
    let detail = cell(error.get("message").unwrap_or(&error["Message"]));
    Err(match code {
        "ThrottlingException" | "InternalServerError" | "ServiceUnavailable" => {
            retryable_error(code, detail)
        }
        _ => CliError::Rejected {
            status: reply.status,
            code: code.to_owned(),
            detail,
            hint: String::new(),
        },
    })
}

/// Calls a DynamoDB `Describe` operation on a table, with retries.
async fn describe(client: &Client, operation: &str, table: &str) -> Result<Value, CliError> {
    let body = serde_json::json!({"TableName": table}).to_string();
    Ok(retry_with_backoff(|| call_dynamodb(client, operation, &body)).await?.json()?)
}

/// Returns a table's settings, or `None` if the table does not exist.
async fn find_table(client: &Client, table: &str) -> Result<Option<Value>, CliError> {
    match expect_success(client.get(&table_path(table)).await?) {
        Err(CliError::Rejected { code, .. }) if code == "no_such_table" => Ok(None),
        reply => Ok(Some(reply?.json()?)),
    }
}

/// Returns the HTTP path of a table.
fn table_path(table: &str) -> String {
    format!("/v1/tables/{}", segment(table.as_bytes()))
}

/// A file that records the progress of an import or export so that it can resume. It is deleted on
/// completion.
struct Checkpoint {
    path: PathBuf,
    /// Identifies the command's arguments and inputs. A checkpoint for a different task is ignored.
    task: Value,
}

impl Checkpoint {
    /// Returns whether the file at `path`, which contains `document`, is the checkpoint of an import.
    fn is_of_import(path: &Path, document: &Value) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.trim_end_matches(".new").ends_with(".import") && document.get("reached").is_some()
    }

    fn read(&self) -> Option<Value> {
        self.read_any().and_then(|(state, is_same_task)| is_same_task.then_some(state))
    }

    /// Returns the saved state, and whether it belongs to this task.
    fn read_any(&self) -> Option<(Value, bool)> {
        let mut checkpoint: Value =
            serde_json::from_slice(&std::fs::read(&self.path).ok()?).ok()?;
        Some((checkpoint["reached"].take(), checkpoint["task"] == self.task))
    }

    fn write(&self, state: Value) -> Result<(), CliError> {
        let checkpoint = serde_json::json!({"task": self.task, "reached": state});
        let temp_path = self.path.with_added_extension("new");
        std::fs::write(&temp_path, checkpoint.to_string()).map_err(file_error(&temp_path))?;
        std::fs::rename(&temp_path, &self.path).map_err(file_error(&self.path))
    }

    fn remove(&self) -> Result<(), CliError> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(file_error(&self.path)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Returns a terminal progress bar that counts items, out of `total` if the total is known. Hidden
/// with `--json`.
fn progress_bar(output: &Output, message: &'static str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{msg} {bar:30} {human_pos} of {human_len} items, {eta} left",
        None => "{msg} {human_pos} items",
    };
    output.progress_bar(total, template).with_message(message)
}
