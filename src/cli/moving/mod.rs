//! `kinfold import` and `kinfold export`: items from files into a table, and back.
//!
//! `files.rs` reads the records of files, `plain.rs` turns attributes into ordinary JSON and back, and this file
//! has what both commands need: the table, and a note of how far they have come.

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

/// How often a request is sent that may succeed later, and the pause before the second time, which doubles: half
/// a minute in all.
const ATTEMPTS: u32 = 9;
const PAUSE: Duration = Duration::from_millis(125);

/// How a file holds items.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// Lines like {"Item":{"id":{"S":"a"}}}, as DynamoDB exports them to S3
    Dynamodb,
    /// One JSON object a line
    Ndjson,
    /// A line of names, then one line an item
    Csv,
}

fn wrong(text: impl std::fmt::Display) -> CliError {
    CliError::Usage(text.to_string())
}

fn at(path: &Path) -> impl Fn(std::io::Error) -> CliError {
    |source| CliError::File { path: path.to_owned(), source }
}

/// Sends something until it is not refused for the moment. It has to be safe to send twice.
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

/// The error of something that was not done, and may be later.
fn not_now(code: &str, detail: String) -> CliError {
    CliError::Refused {
        status: StatusCode::SERVICE_UNAVAILABLE,
        code: code.to_owned(),
        detail,
        hint: "; the same command goes on where this one ended".to_owned(),
    }
}

/// Asks for an operation of the DynamoDB API.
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

/// The path of a table.
fn path_of(table: &str) -> String {
    format!("/v1/tables/{}", segment(table.as_bytes()))
}

/// A file that says how far a command has come with a task, and goes when that is done.
struct Note {
    path: PathBuf,
    /// What the command does. A note of another task counts for nothing.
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
