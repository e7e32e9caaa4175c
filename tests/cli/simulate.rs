//! Tests the output and exit codes of `kinfold reconciler simulate` and `kinfold simulate`.

use std::fs;

use kinfold_causality::planted_bugs;

use super::{CommandOutput, cli_command, prebuilt_module_path};
use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, ResponseExt, item_url, report_skipped, run_offline,
};

fn simulate(arguments: &[&str]) -> CommandOutput {
    run_offline(&[&["reconciler", "simulate"], arguments].concat())
}

#[test]
fn a_lawful_module_converges() {
    for module in ["cart-union.wasm", "pn-counter.wasm"] {
        let module = prebuilt_module_path(module);
        let output = simulate(&[&module, "--seed", "1", "--minutes", "0.02"]).assert_exit_code(0);
        let text = output.text();
        assert!(text.contains("converges"), "{text}");
        assert!(text.contains("byte-identical") && !text.contains("counts twice"), "{text}");
    }
    for (module, counts_twice) in [("text.wasm", true), ("test/unsorted.wasm", false)] {
        let output = simulate(&[&prebuilt_module_path(module), "--seed", "1", "--minutes", "0.02"]);
        assert_eq!(
            output.assert_exit_code(0).text().contains("counts twice"),
            counts_twice,
            "{module}"
        );
    }
    let module = prebuilt_module_path("lww.wasm");
    let arguments = [&module[..], "--seed", "1", "--minutes", "0.02", "--json"];
    let output = simulate(&arguments).assert_exit_code(0);
    let stats = &output.json()["figures"];
    assert_eq!(output.json()["verdict"], "converges");
    assert!(stats["folds"]["compared"].as_u64() > Some(0), "{stats}");
    assert!(stats["folds"]["max_fuel"].as_u64() > Some(0), "{stats}");
    // The same seed reproduces the run in another process.
    assert_eq!(simulate(&arguments).assert_exit_code(0).json(), output.json());
}

/// The `misbehave` test module concatenates its inputs by default, so it diverges.
#[test]
fn divergence_report_includes_replay_command() {
    let dir = tempfile::tempdir().unwrap();
    for (name, value) in [("1", "x"), ("2", "y"), ("3", "zz")] {
        fs::write(dir.path().join(name), value).unwrap();
    }
    let module = prebuilt_module_path("test/misbehave.wasm");
    let samples = dir.path().to_str().expect("text");
    let arguments = [&module[..], "--samples", samples, "--seed", "7"];
    let failure = simulate(&arguments).assert_exit_code(1);
    let text = failure.text();
    assert!(text.contains("does not converge"), "{text}");
    assert!(text.contains("  writes "), "{text}");
    assert!(text.contains("^"), "the difference must be marked: {text}");
    let failure =
        failure.assert_stderr_contains("does not converge").assert_stderr_contains("--seed");

    // The printed replay command must reproduce the same counterexample.
    let (_, replay) = text.split_once("reproduce: kinfold ").expect("a command");
    let replay: Vec<&str> = replay.lines().next().expect("a line").split(' ').collect();
    let replay = run_offline(&replay).assert_exit_code(1);
    let paths = |text: &str| -> Vec<String> {
        let lines = text.lines().filter(|line| line.contains("  =  "));
        lines.map(str::to_owned).collect()
    };
    assert_eq!(paths(&replay.text()).len(), 2, "{}", replay.text());
    assert_eq!(paths(&replay.text()), paths(&failure.text()));

    let json = simulate(&[&arguments[..], &["--json"]].concat()).assert_exit_code(1);
    let json = json.json();
    assert_eq!(json["verdict"], "diverges");
    assert_eq!(json["divergence"]["paths"].as_array().map(Vec::len), Some(2));
}

#[test]
fn unsupported_faults_and_modules_are_rejected() {
    let module = prebuilt_module_path("lww.wasm");
    simulate(&[&module, "--faults", "wipe"]).assert_fails(2, "removes data or replicas");
    simulate(&[&prebuilt_module_path("test/imports.wasm")]).assert_fails(1, "imports");
    simulate(&["no-such.wasm"]).assert_fails(1, "no-such.wasm");
}

/// `kinfold simulate` reports how often each invariant check ran, and succeeds even if some checks
/// never ran.
#[test]
fn simulate_reports_how_often_each_check_ran() {
    let run = |extra_args: &[&str]| -> CommandOutput {
        let arguments = ["simulate", "--seed", "2", "--minutes", "0.02", "--faults", "none"];
        run_offline(&[&arguments[..], extra_args].concat()).assert_exit_code(0)
    };
    let text = run(&[]).text();
    assert!(text.contains("linearizability 1"), "{text}");
    let json = run(&["--json"]).json();
    assert_eq!(json["checks"]["linearizability"], 1);
    assert_eq!(json["checks"]["ttl-removal"], 0);
    assert_eq!(json["exemptions"], serde_json::json!({}));
}

#[test]
fn simulate_with_sites_counts_the_procedures() {
    let command = "simulate --seed 18 --sites 2 --tempo hectic --faults none";
    let arguments: Vec<&str> = command.split(' ').collect();
    let text = run_offline(&arguments).assert_exit_code(0).text();
    assert!(text.contains("staggered-rollback 1"), "{text}");
    let json = run_offline(&[&arguments[..], &["--json"]].concat()).assert_exit_code(0).json();
    assert_eq!(json["procedures"]["staggered-rollback"], 1);
}

#[test]
fn only_the_simulator_enables_a_planted_bug_from_the_environment() {
    if !planted_bugs::ARE_COMPILED_IN {
        return report_skipped("planted bugs need debug assertions");
    }
    let variable = "KINFOLD_BROKEN";
    let arguments = [
        "simulate",
        "--seed",
        "1",
        "--tempo",
        "hectic",
        "--minutes",
        "0.01",
        "--faults",
        "wrong-name",
    ];
    let mut command = cli_command("http://127.0.0.1:1", &arguments);
    assert!(command.output().expect("run command").status.success());
    command.env(variable, "ForeignDataDirAccepted");
    assert!(!command.output().expect("run command").status.success());

    // With the bug, the third write would also replace the first, which its client never saw.
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let env = vec![(variable.into(), "TokenCoversUnseen".into())];
    cluster.nodes[0].set_launch(LaunchOptions { env, ..LaunchOptions::default() });
    cluster.start_all();
    let (client, path) = (cluster.client(0), item_url("raw", "key"));
    client.put(&path, "first").assert_status(204);
    let context = client.write(&path, "second");
    client.put_with_context(&path, "third", &context).assert_status(204);
    client.get(&path).assert_status(300);
}
