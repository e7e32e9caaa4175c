//! Runs CLI commands against a mock HTTP server and checks their exit codes, messages and requests.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread::JoinHandle;

use clap::CommandFactory;

use super::*;

/// Starts a server that sends one canned response per connection. Its thread returns the request
/// line and body of each request.
fn mock_server(responses: &'static [&'static str]) -> (String, JoinHandle<Vec<(String, String)>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let handle = std::thread::spawn(move || {
        let mut requests = Vec::new();
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let mut head = Vec::new();
            let mut byte = [0];
            while !head.ends_with(b"\r\n\r\n") {
                stream.read_exact(&mut byte).unwrap();
                head.push(byte[0]);
            }
            let head = String::from_utf8(head).unwrap();
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "))
                .map_or(0, |length| length.parse().unwrap());
            let mut body = vec![0; length];
            stream.read_exact(&mut body).unwrap();
            let line = head.lines().next().unwrap().to_owned();
            requests.push((line, String::from_utf8(body).unwrap()));
            let (head, body) = response.split_once("\n\n").unwrap_or((response, ""));
            write!(
                stream,
                "HTTP/1.1 {}\r\nx-request-id: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                head.replace('\n', "\r\n"),
                body.len()
            )
            .unwrap();
        }
        requests
    });
    (url, handle)
}

/// Runs a command line. On failure, returns the exit code and the error message.
fn run_cli(url: &str, args: &[&str]) -> Result<(), (u8, String)> {
    let args = ["kinfold", "--endpoint", url].into_iter().chain(args.iter().copied());
    let cli = Cli::try_parse_from(args).map_err(|error| {
        let code = u8::try_from(error.exit_code()).unwrap();
        let line = usage_line(&error);
        assert_eq!(line.lines().count(), 1, "{line}");
        (code, line)
    })?;
    dispatch(cli).map_err(|error| {
        let line = error.to_one_line();
        assert_eq!(line.lines().count(), 1, "{line}");
        (error.exit_code(), line)
    })
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn help_lists_global_options_in_their_own_section() {
    for command in ["kinfold", "kinfold get", "kinfold table set"] {
        let args = command.split(' ').chain(["--help"]);
        let help = Cli::try_parse_from(args).unwrap_err().to_string();
        let (_, section) = help.split_once("\nGlobal options:\n").expect(&help);
        let mut flags: Vec<&str> = section
            .lines()
            .take_while(|line| line.is_empty() || line.starts_with(' '))
            .filter_map(|line| line.split_whitespace().next())
            .filter(|word| word.starts_with('-'))
            .collect();
        flags.sort_unstable();
        assert_eq!(flags, ["--ca", "--endpoint", "--json", "--key", "--key-file"], "{help}");
    }
}

#[test]
fn errors_have_exit_code_and_remedy() {
    for (response, args, code, expected_text) in [
        (
            "404 Not Found\ncontent-type: application/problem+json\n\n{\"code\":\"not_found\",\"detail\":\"nothing is here\"}",
            &["get", "t", "k"][..],
            3,
            "nothing is here (not_found)",
        ),
        (
            "404 Not Found\n\n{\"code\":\"no_such_table\",\"detail\":\"no table t\"}",
            &["put", "t", "k", "v"],
            3,
            "kinfold table list",
        ),
        (
            "409 Conflict\n\n{\"code\":\"too_many_siblings\",\"detail\":\"101 siblings\"}",
            &["put", "t", "k", "v"],
            4,
            "101 siblings",
        ),
        (
            "412 Precondition Failed\n\n{\"code\":\"precondition_failed\",\"detail\":\"there is one\"}",
            &["put", "t", "k", "v", "--if-absent"],
            4,
            "there is one (precondition_failed); `kinfold get --json`",
        ),
        (
            "412 Precondition Failed\n\n{\"code\":\"precondition_failed\",\"detail\":\"there is none\"}",
            &["delete", "t", "k", "--if-match", "*"],
            4,
            "there is none (precondition_failed)",
        ),
        (
            "300 Multiple Choices\nkinfold-siblings: 2\nkinfold-context: abc\nkinfold-reconcile-error: it trapped\n\n{\"context\":\"abc\",\"siblings\":[]}",
            &["get", "t", "k", "s"],
            4,
            "t/k/s has 2 unresolved siblings (it trapped); view them with --siblings and resolve the conflict: kinfold put t k s VALUE --context abc",
        ),
        (
            "503 Service Unavailable\nretry-after: 3\n\n{\"code\":\"overloaded\",\"detail\":\"too much\"}",
            &["delete", "t", "k"],
            5,
            "too much (overloaded); try again in 3 s",
        ),
        (
            "400 Bad Request\n\n{\"code\":\"bad_operation\",\"detail\":\"no\\nsuch thing\"}",
            &["op", "t", "k", "{}"],
            1,
            "no such thing (bad_operation)",
        ),
        (
            "422 Unprocessable Entity\n\n{\"code\":\"law_violated\",\"detail\":\"the long\\nstory\",\"counterexample\":{\"law\":\"idempotent\"}}",
            &["reconciler", "push", "/dev/null", "--name", "mine"],
            1,
            "mine failed the law check (violated: idempotent); fix the module, or upload it with --accept-unlawful",
        ),
        ("502 Bad Gateway\n\n<html>", &["cluster", "status"], 1, "Bad Gateway (HTTP 502)"),
    ] {
        let (url, handle) = mock_server(Vec::leak(vec![response]));
        let (actual_code, line) = run_cli(&url, args).unwrap_err();
        assert_eq!(actual_code, code, "{line}");
        assert!(line.contains(expected_text), "{line}");
        handle.join().unwrap();
    }
}

#[test]
fn commands_fail_over_from_a_starting_node() {
    const STARTING: &str = "503 Service Unavailable\nkinfold-starting: true\n\n{\"code\":\"not_ready\",\"detail\":\"starting\"}";
    const FORBIDDEN: &str = "403 Forbidden\n\n{\"code\":\"forbidden\",\"detail\":\"second node\"}";
    // A write is preceded by a health probe.
    let cases: [(&[&str], &[&str]); 2] = [
        (&["cluster", "status"], &[STARTING]),
        (&["table", "delete", "t", "--yes"], &["200 OK", STARTING]),
    ];
    for (args, responses) in cases {
        let endpoints = [mock_server(responses).0, mock_server(&[FORBIDDEN, FORBIDDEN]).0];
        let (_, line) = run_cli(&endpoints.join(","), args).unwrap_err();
        assert!(line.contains("second node"), "{line}");
    }
}

#[test]
fn unreachable_node_exits_with_5() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let (code, line) = run_cli(&url, &["get", "t", "k"]).unwrap_err();
    assert_eq!(code, 5, "{line}");
    assert!(line.contains("kinfold dev"), "{line}");
}

#[test]
fn invalid_usage_exits_with_2() {
    let url = "http://127.0.0.1:1";
    for args in [
        &["put", "t", "k"][..],
        &["put", "t", "k", "s", "v", "extra"],
        &["put", "t", "k", "v", "--if-absent", "--if-match", "*"],
        &["op", "t", "k", "not json"],
        &["table", "delete", "t"],
        &["serve", "--name", "a b"],
        &["serve", "--name", "a", "--listen", "nowhere"],
        &["serve", "--name", "a", "--log", "kinfold=loud"],
        &["dev", "--port-base", "65534"],
        &["frobnicate"],
        &["get", "t"],
        &["serve", "--weight", "x"],
        &["get", "t", "k", "--sibling"],
        &["--endpoint", "ftp://x", "cluster", "status"],
    ] {
        let (code, line) = run_cli(url, args).unwrap_err();
        assert_eq!(code, 2, "{args:?}: {line}");
    }
}

#[test]
fn item_commands_send_expected_requests() {
    let (url, handle) = mock_server(&[
        "204 No Content\nkinfold-context: abc",
        "200 OK\ncontent-type: application/json\n\n{}",
        "204 No Content",
        "200 OK\ncontent-type: application/json\n\n{\"apple\":1}",
    ]);
    let context = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(context.path(), "old\n").unwrap();
    let file = context.path().to_str().unwrap();
    run_cli(&url, &["put", "t", "a/b", "s", "val", "--w", "all", "--context-file", file]).unwrap();
    assert_eq!(std::fs::read_to_string(file).unwrap(), "abc\n");
    run_cli(&url, &["get", "t", "é", "--json", "--r", "1", "--quorum", "strict"]).unwrap();
    run_cli(&url, &["delete", "t", "k", "s", "--timeout-ms", "10"]).unwrap();
    run_cli(&url, &["op", "t", "k", "{\"add\":1}"]).unwrap();
    let requests = handle.join().unwrap();
    let lines: Vec<&str> = requests.iter().map(|(line, _)| line.as_str()).collect();
    assert_eq!(
        lines,
        [
            "PUT /v1/tables/t/items/a%2Fb/s?w=all HTTP/1.1",
            "GET /v1/tables/t/items/%C3%A9?r=1&quorum=strict HTTP/1.1",
            "DELETE /v1/tables/t/items/k/s?timeout_ms=10 HTTP/1.1",
            "POST /v1/tables/t/items/k/operations HTTP/1.1",
        ]
    );
    assert_eq!(requests[0].1, "val");
    assert_eq!(requests[3].1, "{\"add\":1}");
}

#[test]
fn table_set_patches_only_given_flags() {
    let (url, handle) = mock_server(&["200 OK\n\n{}", "200 OK\n\n{}", "204 No Content"]);
    run_cli(&url, &["table", "set", "t", "--w", "all"]).unwrap();
    run_cli(&url, &["table", "delete", "t", "--yes"]).unwrap();
    let requests = handle.join().unwrap();
    assert_eq!(requests[1].0, "PATCH /v1/tables/t HTTP/1.1");
    let sent_body: serde_json::Value = serde_json::from_str(&requests[1].1).unwrap();
    assert_eq!(sent_body, serde_json::json!({"w": "all"}));
    assert_eq!(requests[2].0, "DELETE /v1/tables/t?confirm=t HTTP/1.1");
}

#[test]
fn table_set_creates_missing_table() {
    const MISSING: &str = "404 Not Found\n\n{\"code\":\"no_such_table\"}";
    let (url, handle) = mock_server(&[MISSING, MISSING, "201 Created\n\n{}"]);
    run_cli(&url, &["table", "set", "t", "--reconciler", "lww"]).unwrap();
    let requests = handle.join().unwrap();
    assert_eq!(requests[2].0, "PUT /v1/tables/t HTTP/1.1");
    let sent_body: serde_json::Value = serde_json::from_str(&requests[2].1).unwrap();
    assert_eq!(sent_body, serde_json::json!({"reconciler": "lww"}));
}

#[test]
fn all_commands_accept_both_confirmation_flags() {
    for command in [
        "table set t",
        "table delete t",
        "reconciler push /dev/null --name t",
        "reconciler rollback t",
        "reconciler delete t",
    ] {
        for flag in ["--yes", "--confirm=t"] {
            let request_count =
                if ["table set t", "reconciler rollback t"].contains(&command) { 2 } else { 1 };
            let (url, handle) = mock_server(Vec::leak(vec!["200 OK\n\n{}"; request_count]));
            let run = |flag| run_cli(&url, &Vec::from_iter(command.split(' ').chain([flag])));
            assert_eq!(run("--confirm=other").unwrap_err().0, 2, "{command}");
            run(flag).unwrap();
            let (line, _) = handle.join().unwrap().pop().unwrap();
            assert!(line.contains("confirm=t "), "{command} {flag}: {line}");
        }
    }
}

#[test]
fn value_names_have_balanced_brackets() {
    let mut commands = vec![Cli::command()];
    while let Some(command) = commands.pop() {
        for name in command.get_arguments().filter_map(|arg| arg.get_value_names()).flatten() {
            assert!(name.find('[') <= name.find(']'), "{}: {name}", command.get_name());
        }
        commands.extend(command.get_subcommands().cloned());
    }
}

#[test]
fn modules_are_checked_without_a_server() {
    let check = |file: &str, extra_args: &[&str]| {
        let file = format!("{}/reconcilers/prebuilt/{file}", env!("CARGO_MANIFEST_DIR"));
        let args: Vec<&str> =
            ["reconciler", "check", &file].into_iter().chain(extra_args.iter().copied()).collect();
        run_cli("http://127.0.0.1:1", &args)
    };
    check("or-cart.wasm", &["--cases", "20", "--seed", "1"]).unwrap();
    let (code, line) = check("test/imports.wasm", &[]).unwrap_err();
    assert_eq!(code, 1, "{line}");
    assert!(line.contains("imports.wasm"), "{line}");
}
