//! Checks that the public interface is backward compatible with the previous release.
//!
//! Every command, flag, environment variable and metric of that release must still exist, and so
//! must every route, parameter and response status in `/openapi.json`. A config file with every key
//! of release 0.1 must load and define its table correctly. Additions are fine; a removal fails the
//! test unless [`INTENTIONAL_REMOVALS`] lists it with a reason.
//!
//! The current interface is written to `surface.json` in cargo's temporary directory, to be
//! archived with each release.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{Cluster, ClusterConfig, HttpClient, ResponseExt, kinfold_command, output_of};

/// The release whose interface must still exist.
const PREVIOUS_RELEASE: &str = "0.8";

/// Deliberately removed interface entries, in the format of [`surface_entries`], each with a
/// reason.
const INTENTIONAL_REMOVALS: &[(&str, &str)] = &[];

/// Returns the `--help` output of a subcommand.
fn help(subcommand: &[&str]) -> String {
    output_of(kinfold_command(subcommand).arg("--help")).assert_exit_code(0).text()
}

/// Extracts the long flags and their aliases from help text, such as `--samples <DIR> … [alias:
/// --operations]`.
fn flags(help: &str) -> BTreeSet<&str> {
    let options = help.lines().map(str::trim_start);
    let options = options.filter(|line| line.starts_with('-'));
    let long_flags = options.filter_map(|line| line.split([' ', ',']).find(|word| is_flag(word)));
    let aliases = help.split("[alias").skip(1);
    let aliases = aliases.filter_map(|text| text.split(']').next());
    let aliases = aliases.flat_map(|text| text.split([' ', ','])).filter(|word| is_flag(word));
    long_flags.chain(aliases).collect()
}

fn is_flag(word: &str) -> bool {
    word.starts_with("--")
}

/// Extracts the environment variables from help text, such as `[env: KINFOLD_NAME=]`.
fn variables(help: &str) -> impl Iterator<Item = &str> {
    let after = help.split("[env: ").skip(1);
    after.filter_map(|text| Some(text.split_once('=')?.0))
}

/// Extracts the subcommand names from help text.
fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    help.lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1)
        .take_while(|line| !line.is_empty())
        // Continuation lines are indented further, so they yield an empty name.
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !name.is_empty() && *name != "help")
}

/// Returns the flags of every CLI command, and all environment variables.
fn cli_surface() -> (Value, Value) {
    let (mut commands, mut env_vars) = (BTreeMap::new(), BTreeSet::new());
    let mut unvisited_commands = vec![String::new()];
    while let Some(name) = unvisited_commands.pop() {
        let help = help(&name.split_whitespace().collect::<Vec<_>>());
        let child_command = subcommands(&help)
            .map(|child_command| format!("{name} {child_command}").trim().to_owned());
        unvisited_commands.extend(child_command);
        env_vars.extend(variables(&help).map(str::to_owned));
        commands.insert(name, json!(flags(&help)));
    }
    (json!(commands), json!(env_vars))
}

/// Returns every OpenAPI route with its parameters and response statuses.
fn routes(http: &HttpClient) -> Value {
    let openapi = http.get("/openapi.json").assert_status(200).json_body();
    let name = |parameter: &Value| {
        let resolved_parameter = match parameter["$ref"].as_str() {
            Some(reference) => openapi.pointer(reference.trim_start_matches('#')),
            None => Some(parameter),
        };
        resolved_parameter.expect("a parameter")["name"].clone()
    };
    let names = |object: &Value| -> Vec<Value> {
        let parameters = object["parameters"].as_array();
        parameters.into_iter().flatten().map(name).collect()
    };
    let mut routes = BTreeMap::new();
    for (path, item) in openapi["paths"].as_object().expect("paths") {
        let methods = item.as_object().expect("methods").iter();
        for (method, operation) in methods.filter(|(method, _)| *method != "parameters") {
            let mut parameters = [names(item), names(operation)].concat();
            parameters.sort_by_key(Value::to_string);
            let statuses = operation["responses"].as_object().expect("responses");
            let statuses: Vec<&String> = statuses.keys().collect();
            let route = format!("{} {path}", method.to_uppercase());
            let route_info = json!({"answers": statuses, "parameters": parameters});
            routes.insert(route, route_info);
        }
    }
    json!(routes)
}

/// Returns the metric names from the `# TYPE` lines of `/metrics`.
fn metrics(http: &HttpClient) -> Value {
    let text = http.get_text("/metrics");
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let names: BTreeSet<_> = types.filter_map(|line| line.split(' ').next()).collect();
    json!(names)
}

/// Flattens an interface description into one entry per flag, parameter, status, metric and
/// variable.
fn surface_entries(surface: &Value) -> BTreeSet<String> {
    let texts = |list: &Value| -> Vec<String> {
        let list = list.as_array().expect("a list").iter();
        list.map(|text| text.as_str().expect("text").to_owned()).collect()
    };
    let mut entries = BTreeSet::new();
    for (command, flags) in surface["commands"].as_object().expect("commands") {
        let command = format!("kinfold {command}");
        let flags = texts(flags).into_iter();
        entries.extend(flags.map(|flag| format!("{} {flag}", command.trim_end())));
    }
    for (route, route_info) in surface["http"].as_object().expect("routes") {
        let parameters = texts(&route_info["parameters"]).into_iter();
        entries.extend(parameters.map(|name| format!("{route} takes {name}")));
        let statuses = texts(&route_info["answers"]).into_iter();
        entries.extend(statuses.map(|status| format!("{route} answers {status}")));
    }
    for kind in ["metrics", "variables"] {
        let names = texts(&surface[kind]).into_iter();
        entries.extend(names.map(|name| format!("{kind}: {name}")));
    }
    entries
}

#[test]
fn public_interface_is_backward_compatible() {
    let release_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.1");
    let read = |name: &str| fs::read_to_string(release_dir.join(name)).expect("a file of 0.1");

    let cluster = Cluster::prepare(1, ClusterConfig::default());
    let node = &cluster.nodes[0];
    let config = read("every-key.toml")
        .replace("127.0.0.1:8101", &node.address())
        .replace("\"data/a\"", &format!("{:?}", node.data_dir()));
    node.write_config(&config);
    node.start_and_wait();

    let table = node.http().get("/v1/tables/carts").assert_status(200).json_body();
    let config: toml::Value = toml::from_str(&config).expect("TOML");
    for (key, value) in config["tables"]["carts"].as_table().expect("a table") {
        let value = match key.as_str() {
            "max_value_bytes" => json!(512 << 10),
            _ => json!(value),
        };
        assert_eq!(table[key], value, "{key} in {table}");
    }

    let (commands, variables) = cli_surface();
    let surface = json!({
        "commands": commands,
        "variables": variables,
        "http": routes(node.http()),
        "metrics": metrics(node.http()),
    });
    let output_path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("surface.json");
    let text = serde_json::to_string_pretty(&surface).expect("JSON") + "\n";
    fs::write(output_path, text).expect("a file");

    let current_entries = surface_entries(&surface);
    let previous_path = release_dir.with_file_name(PREVIOUS_RELEASE).join("surface.json");
    let previous_surface = fs::read_to_string(previous_path).expect("a surface");
    let previous_entries = surface_entries(&serde_json::from_str(&previous_surface).expect("JSON"));
    let removed_entries: BTreeSet<&str> =
        previous_entries.difference(&current_entries).map(String::as_str).collect();
    let intentional_removals: BTreeSet<&str> =
        INTENTIONAL_REMOVALS.iter().map(|(entry, _reason)| *entry).collect();
    let breaking_changes: Vec<_> = removed_entries.difference(&intentional_removals).collect();
    assert!(
        breaking_changes.is_empty(),
        "removed since the previous release: {breaking_changes:#?}"
    );
    let still_present: Vec<_> = intentional_removals.difference(&removed_entries).collect();
    assert!(
        still_present.is_empty(),
        "listed as intentional removals but not removed: {still_present:#?}"
    );
}
