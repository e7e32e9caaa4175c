//! `kinfold import` and `kinfold export`: move items between files and tables.
//!
//! `files` reads records from input files, and `plain_json` converts between DynamoDB attributes
//! and plain JSON. This module has the shared helpers: retries, DynamoDB requests and checkpoints.

pub mod export;
mod files;
pub mod import;
mod plain;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use hyper::StatusCode;
use hyper::header::HeaderName;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kinfold_client::path::segment;
use kinfold_client::{Client, Reply, Request};
use serde_json::Value;

use super::error::{CliError, expect_success};
use super::output::{Output, cell};
use crate::api::dynamodb::KEYED_PATH;

/// Maximum number of attempts for a retryable request. The backoff doubles each time, for a total
/// of about 30 seconds.
const ATTEMPTS: u32 = 9;
const PAUSE: Duration = Duration::from_millis(125);

/// The file format of an import or export.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// DynamoDB JSON as exported to S3, with lines like {"Item":{"id":{"S":"a"}}}
    Dynamodb,
    /// One JSON object per line
    Ndjson,
    /// A header row, then one row per item
    Csv,
}

fn wrong(text: impl std::fmt::Display) -> CliError {
    CliError::Usage(text.to_string())
}

fn at(path: &Path) -> impl Fn(std::io::Error) -> CliError {
    |source| CliError::File { path: path.to_owned(), source }
}

/// Calls `send`, retrying temporary failures with exponential backoff. The request must be
/// idempotent.
async fn patiently<T, F>(mut send: impl FnMut() -> F) -> Result<T, CliError>
where
    F: Future<Output = Result<T, CliError>>,
{
    for attempt in 1..ATTEMPTS {
        match send().await {
            Err(error) if error.exit_code() == super::error::UNAVAILABLE => {
                tokio::time::sleep(PAUSE * (1 << (attempt - 1))).await;
            }
            done => return done,
        }
    }
    send().await
}

/// Builds an error for a temporary failure, which can be retried.
fn not_now(code: &str, detail: String) -> CliError {
    CliError::Refused {
        status: StatusCode::SERVICE_UNAVAILABLE,
        code: code.to_owned(),
        detail,
        hint: "; the same command goes on where this one ended".to_owned(),
    }
}

/// Calls a DynamoDB API operation. Throttling and internal errors are returned as retryable.
async fn dynamodb(client: &Client, operation: &str, body: &str) -> Result<Reply, CliError> {
    let request = Request::post(KEYED_PATH, body.to_owned()).content_type("application/json")?;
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
        "ThrottlingException" | "InternalServerError" => not_now(code, detail),
        _ => CliError::Refused {
            status: reply.status,
            code: code.to_owned(),
            detail,
            hint: String::new(),
        },
    })
}

/// Returns the HTTP path of a table.
fn path_of(table: &str) -> String {
    format!("/v1/tables/{}", segment(table.as_bytes()))
}

/// A file that records the progress of an import or export so that it can resume. It is deleted on
/// completion.
struct Note {
    path: PathBuf,
    /// Identifies the command's arguments and inputs. A checkpoint for a different task is ignored.
    task: Value,
}

impl Note {
    fn read(&self) -> Option<Value> {
        let mut note: Value = serde_json::from_slice(&std::fs::read(&self.path).ok()?).ok()?;
        (note["task"] == self.task).then(|| note["reached"].take())
    }

    fn write(&self, reached: Value) -> Result<(), CliError> {
        let note = serde_json::json!({"task": self.task, "reached": reached});
        let new = self.path.with_added_extension("new");
        std::fs::write(&new, note.to_string()).map_err(at(&new))?;
        std::fs::rename(&new, &self.path).map_err(at(&self.path))
    }

    fn end(&self) -> Result<(), CliError> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(at(&self.path)(error))
            }
            _ => Ok(()),
        }
    }
}

/// Shows on a terminal how many items are done, of so many if that is known.
fn progress(output: &Output, doing: &'static str, all: Option<u64>) -> ProgressBar {
    let target = match output.json {
        true => ProgressDrawTarget::hidden(),
        false => ProgressDrawTarget::stderr(),
    };
    let template = match all {
        Some(_) => "{msg} {bar:30} {human_pos} of {human_len} items, {eta} left",
        None => "{msg} {human_pos} items",
    };
    let style = ProgressStyle::with_template(template).expect("a template");
    ProgressBar::with_draw_target(all, target).with_style(style).with_message(doing)
}
