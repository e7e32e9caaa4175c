//! `kinfold batch`: sends a file of item requests in batches.

use std::path::{Path, PathBuf};

use clap::Args;
use kinfold_client::{Reply, Request, fitting};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::Common;
use super::error::{CliError, expect_success};
use super::output::{Output, cell};
use super::{item, shown};
use crate::text;

const EXAMPLES: &str = "\
The file has requests as the HTTP API takes them: one a line, in a list, or as the body
{\"requests\": [...]}. More than a thousand are sent in several batches, one after the other.
With --json: answers, in the order of the requests, and failed, how many of them failed.

Examples:
  echo '{\"get\":{\"table\":\"carts\",\"partition_key\":\"alice\"}}' | kinfold batch -
  kinfold batch orders.ndjson --json | jq '.answers[] | select(.status >= 400)'";

/// Send a batch of item requests
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct BatchArgs {
    /// File containing the requests, or - for standard input
    file: PathBuf,
    /// Server-side timeout for each batch, in milliseconds
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<u64>,
}

/// Reads a request file as UTF-8 text. The path `-` means stdin.
pub fn read(file: &Path) -> Result<String, CliError> {
    let is_input = file.as_os_str() == "-";
    let bytes = item::read_input((!is_input).then_some(file))?;
    let wrong = |error: &dyn std::fmt::Display| CliError::Usage(format!("the file: {error}"));
    let bytes = text::as_utf8(&bytes).map_err(|error| wrong(&error))?;
    let text = std::str::from_utf8(&bytes).map_err(|error| wrong(&error))?;
    Ok(text.to_owned())
}

/// Parses requests given as NDJSON, as a JSON array, or as a `{"requests": [...]}` body. Fails if
/// there are none.
pub fn requests(text: &str) -> Result<Vec<&RawValue>, CliError> {
    #[derive(Deserialize)]
    struct Body<'a> {
        #[serde(borrow)]
        requests: Vec<&'a RawValue>,
    }
    let wrong =
        |error: serde_json::Error| CliError::Usage(format!("the file is not JSON: {error}"));
    let mut all = Vec::new();
    for value in serde_json::Deserializer::from_str(text).into_iter::<&RawValue>() {
        let value = value.map_err(wrong)?;
        if value.get().starts_with('[') {
            all.extend(serde_json::from_str::<Vec<&RawValue>>(value.get()).map_err(wrong)?);
        } else if let Ok(body) = serde_json::from_str::<Body<'_>>(value.get()) {
            all.extend(body.requests);
        } else {
            all.push(value);
        }
    }
    match all.is_empty() {
        true => Err(CliError::Usage("the file has no requests".to_owned())),
        false => Ok(all),
    }
}

pub async fn run(common: &Common, args: BatchArgs) -> Result<(), CliError> {
    let output = common.output();
    let text = read(&args.file)?;
    let requests = requests(&text)?;
    let client = common.client_for(args.timeout_ms)?;
    let (mut answers, mut failed, mut done) = (Vec::new(), 0, 0);
    while done < requests.len() {
        let left = &requests[done..];
        let now = &left[..fitting(left.iter().map(|request| request.get().len()))];
        let texts: Vec<&str> = now.iter().map(|request| request.get()).collect();
        let body = format!("{{\"requests\":[{}]}}", texts.join(","));
        let mut request = Request::post("/v1/batch", body).content_type("application/json")?;
        if let Some(timeout_ms) = args.timeout_ms {
            request = request.query("timeout_ms", &timeout_ms.to_string());
        }
        let reply = client.send(request).await?;
        let (told, not_done) = match answers_of(reply) {
            Ok(told) => told,
            Err(error) => {
                // Print the responses of earlier batches before failing, because they cannot be
                // retrieved again.
                if done > 0 {
                    show(&output, &answers, failed)?;
                }
                return Err(error.in_batch(done));
            }
        };
        failed += not_done;
        answers.extend(told);
        done += now.len();
        if done < requests.len() && !output.json {
            output.note(&format!("{done} of {} requests sent", requests.len()))?;
        }
    }
    show(&output, &answers, failed)?;
    match failed {
        0 => Ok(()),
        failed => Err(CliError::Incomplete { failed, requests: requests.len() }),
    }
}

/// Returns the per-request responses and the number of failures. Fails if the batch was rejected as
/// a whole.
fn answers_of(reply: Reply) -> Result<(Vec<Box<RawValue>>, usize), CliError> {
    // A partly failed batch returns an error whose body still contains all responses.
    let reply = match reply.problem().code.as_str() {
        "batch_incomplete" => reply,
        _ => expect_success(reply)?,
    };
    told(&reply)
}

/// Decodes the per-request responses and the failure count from a response body.
pub fn told(reply: &Reply) -> Result<(Vec<Box<RawValue>>, usize), CliError> {
    #[derive(Deserialize)]
    struct Answers {
        answers: Vec<Box<RawValue>>,
        #[serde(default)]
        failed: usize,
    }
    let Answers { answers, failed } = reply.json()?;
    Ok((answers, failed))
}

pub fn show(output: &Output, answers: &[Box<RawValue>], failed: usize) -> Result<(), CliError> {
    if output.json {
        // Print the raw JSON, because parsing would lose the precision of large numbers.
        let texts: Vec<&str> = answers.iter().map(|answer| answer.get()).collect();
        return output.line(&format!("{{\"answers\":[{}],\"failed\":{failed}}}", texts.join(",")));
    }
    let rows = answers.iter().enumerate().map(|(at, answer)| {
        let answer = shown::item(answer.get());
        let detail = match answer.get("code") {
            Some(code) => format!("{}: {}", cell(code), cell(&answer["detail"])),
            None => shown::value(&answer),
        };
        vec![at.to_string(), cell(&answer["status"]), detail]
    });
    output.table(&["request", "status", "answer"], rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_come_in_lines_in_a_list_or_as_the_body() {
        let one = r#"{"get":{"table":"t","partition_key":"a"}}"#;
        for (text, expected) in [
            (format!("{one}\n{one}\r\n"), 2),
            (format!("[{one}, {one},\n{one}]"), 3),
            (format!("{{\"requests\": [{one}]}}\n{one}"), 2),
        ] {
            let found = requests(&text).expect("requests");
            assert_eq!(found.len(), expected, "{text}");
            assert!(found.iter().all(|found| found.get() == one));
        }
        assert!(requests(" \n").is_err());
        assert!(requests("{\"get\":").is_err());
    }
}
