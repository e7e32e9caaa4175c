//! `kinfold batch`: sends a file of item requests in batches.

use std::path::{Path, PathBuf};

use clap::Args;
use kinfold_base::text;
use kinfold_client::{Reply, Request, batch_len};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::error::{CliError, expect_success};
use super::output::{Output, cell, warn};
use super::{GlobalArgs, item, item_cells};

const EXAMPLES: &str = "\
The file contains requests in the format of the HTTP API: one per line, as a JSON array, or as
{\"requests\": [...]}. More than 1,000 requests are sent as consecutive batches. --json prints
`answers` (the responses, in request order) and `failed` (the number of failures).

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
pub fn read_request_file(file: &Path) -> Result<String, CliError> {
    let is_stdin = file.as_os_str() == "-";
    let bytes = item::read_input((!is_stdin).then_some(file))?;
    let usage_error =
        |error: &dyn std::fmt::Display| CliError::Usage(format!("invalid request file: {error}"));
    let bytes = text::as_utf8(&bytes).map_err(|error| usage_error(&error))?;
    let text = std::str::from_utf8(&bytes).map_err(|error| usage_error(&error))?;
    Ok(text.to_owned())
}

/// Parses requests given as NDJSON, as a JSON array, or as a `{"requests": [...]}` body. Fails if
/// there are none.
pub fn parse_requests(text: &str) -> Result<Vec<&RawValue>, CliError> {
    #[derive(Deserialize)]
    struct BatchBody<'a> {
        #[serde(borrow)]
        requests: Vec<&'a RawValue>,
    }
    let usage_error =
        |error: serde_json::Error| CliError::Usage(format!("the file is not JSON: {error}"));
    let mut parsed = Vec::new();
    for value in serde_json::Deserializer::from_str(text).into_iter::<&RawValue>() {
        let value = value.map_err(usage_error)?;
        if value.get().starts_with('[') {
            parsed
                .extend(serde_json::from_str::<Vec<&RawValue>>(value.get()).map_err(usage_error)?);
        } else if let Ok(body) = serde_json::from_str::<BatchBody<'_>>(value.get()) {
            parsed.extend(body.requests);
        } else {
            parsed.push(value);
        }
    }
    if parsed.is_empty() {
        Err(CliError::Usage("the file has no requests".to_owned()))
    } else {
        Ok(parsed)
    }
}

pub async fn run(global_args: &GlobalArgs, args: BatchArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let text = read_request_file(&args.file)?;
    let requests = parse_requests(&text)?;
    let client = global_args.client_with_timeout(args.timeout_ms)?;
    let (mut responses, mut failed_count, mut sent_count) = (Vec::new(), 0, 0);
    while sent_count < requests.len() {
        let remaining_requests = &requests[sent_count..];
        let batch = &remaining_requests
            [..batch_len(remaining_requests.iter().map(|request| request.get().len()))];
        let texts: Vec<&str> = batch.iter().map(|request| request.get()).collect();
        let body = format!("{{\"requests\":[{}]}}", texts.join(","));
        let mut request = Request::post("/v1/batch", body).content_type("application/json")?;
        if let Some(timeout_ms) = args.timeout_ms {
            request = request.query("timeout_ms", &timeout_ms.to_string());
        }
        let reply = client.send(request).await?;
        let (batch_responses, batch_failures) = match parse_batch_reply(reply) {
            Ok(batch_responses) => batch_responses,
            Err(error) => {
                // Print the responses of earlier batches before failing, because they cannot be
                // retrieved again.
                if sent_count > 0 {
                    print_responses(&output, &responses, failed_count)?;
                }
                return Err(error.with_batch_offset(sent_count));
            }
        };
        failed_count += batch_failures;
        responses.extend(batch_responses);
        sent_count += batch.len();
        if sent_count < requests.len() && !output.json {
            output.info(&format!("{sent_count} of {} requests sent", requests.len()))?;
        }
    }
    print_responses(&output, &responses, failed_count)?;
    match failed_count {
        0 => Ok(()),
        failed_count => {
            Err(CliError::BatchIncomplete { failed: failed_count, requests: requests.len() })
        }
    }
}

/// Returns the per-request responses and the number of failures. Fails if the batch was rejected as
/// a whole.
fn parse_batch_reply(reply: Reply) -> Result<(Vec<Box<RawValue>>, usize), CliError> {
    // Do not treat `batch_incomplete` as a rejection: the error body of a partly failed batch still
    // contains all responses.
    let reply = match reply.problem().code.as_str() {
        "batch_incomplete" => reply,
        _ => expect_success(reply)?,
    };
    decode_responses(&reply)
}

/// Decodes the per-request responses and the failure count from a response body.
pub fn decode_responses(reply: &Reply) -> Result<(Vec<Box<RawValue>>, usize), CliError> {
    #[derive(Deserialize)]
    struct BatchResponse {
        answers: Vec<Box<RawValue>>,
        #[serde(default)]
        failed: usize,
    }
    let BatchResponse { answers, failed } = reply.json()?;
    Ok((answers, failed))
}

/// Prints the first warning among the responses, and the number of further warnings.
fn print_warnings(responses: &[Box<RawValue>]) {
    #[derive(Deserialize)]
    struct Warned {
        warning: String,
    }
    let mut warnings = responses.iter().enumerate().filter_map(|(index, response)| {
        Some((index, serde_json::from_str::<Warned>(response.get()).ok()?.warning))
    });
    if let Some((index, warning)) = warnings.next() {
        match warnings.count() {
            0 => warn(&format!("request {index}: {warning}")),
            count => warn(&format!("request {index} and {count} more: {warning}")),
        }
    }
}

pub fn print_responses(
    output: &Output,
    responses: &[Box<RawValue>],
    failed_count: usize,
) -> Result<(), CliError> {
    print_warnings(responses);
    if output.json {
        // Print the raw JSON, because parsing would lose the precision of large numbers.
        let texts: Vec<&str> = responses.iter().map(|response| response.get()).collect();
        return output
            .line(&format!("{{\"answers\":[{}],\"failed\":{failed_count}}}", texts.join(",")));
    }
    let rows = responses.iter().enumerate().map(|(index, response)| {
        let response = item_cells::parse_item(response.get());
        let detail = match response.get("code") {
            Some(code) => format!("{}: {}", cell(code), cell(&response["detail"])),
            None => item_cells::value_preview(&response),
        };
        vec![index.to_string(), cell(&response["status"]), detail]
    });
    output.table(&["request", "status", "response"], rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_parse_from_ndjson_array_or_body() {
        let request = r#"{"get":{"table":"t","partition_key":"a"}}"#;
        for (text, expected) in [
            (format!("{request}\n{request}\r\n"), 2),
            (format!("[{request}, {request},\n{request}]"), 3),
            (format!("{{\"requests\": [{request}]}}\n{request}"), 2),
        ] {
            let parsed = parse_requests(&text).expect("requests");
            assert_eq!(parsed.len(), expected, "{text}");
            assert!(parsed.iter().all(|parsed| parsed.get() == request));
        }
        assert!(parse_requests(" \n").is_err());
        assert!(parse_requests("{\"get\":").is_err());
    }
}
