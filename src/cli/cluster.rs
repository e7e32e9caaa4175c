//! `kinfold cluster`: shows cluster status and replica placement, and drains or removes nodes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use bytesize::ByteSize;
use clap::Subcommand;
use kinfold_base::logging;
use kinfold_causality::duration;
use kinfold_client::path::segment;
use kinfold_client::{Client, Request};
use serde_json::Value;

use super::error::{CliError, expect_success};
use super::output::{Output, array_field, cell, escape_controls};
use super::{GlobalArgs, local_node};

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Show the cluster's members and unfinished background jobs, as seen by one node
    Status,
    /// Check whether a node is ready; exits with 0 if it is and 5 if not
    #[command(after_help = READY_HELP)]
    Ready,
    /// Show which nodes store an item
    Ring {
        table: String,
        /// Partition key (arbitrary bytes)
        key: OsString,
    },
    /// Decommission the node at --endpoint; it can be stopped once it has transferred its data
    #[command(after_help = LEAVE_HELP)]
    Leave {
        /// Stop a decommission that has not finished
        #[arg(long)]
        cancel: bool,
    },
    /// Drain clients from the node at --endpoint before stopping it
    #[command(after_help = DRAIN_HELP)]
    Drain {
        /// Stop draining and accept clients again
        #[arg(long)]
        end: bool,
    },
    /// Acknowledge the data loss that the status reports, which ends its warning and alert
    #[command(after_help = ACKNOWLEDGE_HELP)]
    AcknowledgeLoss,
    /// Recover strict tables that lost their quorum because nodes are permanently lost
    #[command(after_help = RECOVER_HELP)]
    Recover {
        /// Comma-separated names or ids of the lost nodes
        #[arg(long, value_name = "NODES")]
        lost: String,
    },
    /// Permanently remove a dead node; the other nodes take over its partitions
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// Name or id of the node, as shown by `kinfold cluster status`
        node: String,
    },
}

const READY_HELP: &str = "\
Without --endpoint, queries the node configured by KINFOLD_CONFIG or KINFOLD_LISTEN, as in a
container. Connects to its listen address, with TLS if the node offers it. This local check
sends no access key and does not verify the certificate.";

const LEAVE_HELP: &str = "\
Specify exactly one node with --endpoint. The node serves requests until it has handed off all
its data, and `kinfold cluster status` shows it as `leaving`. It then disappears from the list
and logs that it may be stopped. You can then delete its data directory. The command fails if the
data does not fit on the other nodes.";

const DRAIN_HELP: &str = "\
The node keeps its data and continues to serve requests. GET /readyz returns 503, so that load
balancers stop sending traffic, and keep-alive connections close after their next response.
Draining lasts until --end or a restart. With `stop_delay`, SIGTERM also drains the node
first.";

const ACKNOWLEDGE_HELP: &str = "\
This restores nothing. It prints the lost items and tables, and the nodes then forget them.
Restore them from a backup, including any that the status had not listed yet.";

const REMOVE_HELP: &str = "\
Use this for a node that is permanently lost. Data with no other replica is lost. To
decommission a running node, use `kinfold cluster leave`. Do not restart a removed node with
its old data directory; it can rejoin with an empty one.";

const RECOVER_HELP: &str = "\
The lost nodes must stay shut down, and all other nodes must be up. Partitions of strict
tables that have lost their quorum restart from the surviving replicas, and are listed. Their
latest writes may be lost, and all their item versions increase. The lost nodes are removed
from the cluster.";

pub async fn run(global_args: &GlobalArgs, command: ClusterCommand) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client()?;
    match command {
        ClusterCommand::Status => {
            let (status, jobs) = tokio::join!(client.get("/v1/cluster"), client.get("/v1/jobs"));
            let mut response: Value = expect_success(status?)?.json()?;
            // A node has no list of jobs if it has not joined.
            let jobs = jobs.ok().and_then(|reply| reply.json::<Value>().ok()?.get("jobs").cloned());
            if let Some((status, jobs)) = response.as_object_mut().zip(jobs) {
                status.insert("jobs".to_owned(), jobs);
            }
            print_status(&output, &response)
        }
        ClusterCommand::Ready => {
            match local_node::listen_address_from_env()
                .filter(|_| !global_args.has_explicit_endpoint())
            {
                Some(address) => local_node::check_ready(address).await?,
                None => drop(expect_success(client.get("/readyz").await?)?),
            }
            output.line("ready")
        }
        ClusterCommand::Ring { table, key } => {
            let path = format!(
                "/v1/cluster/ring/{}/{}",
                segment(table.as_bytes()),
                segment(key.as_encoded_bytes())
            );
            let response = expect_success(client.get(&path).await?)?.json()?;
            print_preference_list(&output, &response)
        }
        ClusterCommand::Leave { cancel } => leave(global_args, &output, &client, cancel).await,
        ClusterCommand::Drain { end } => drain(global_args, &output, &client, end).await,
        ClusterCommand::AcknowledgeLoss => {
            let request = Request::post("/v1/cluster/acknowledge-loss", "");
            print_acknowledgement(&output, &expect_success(client.send(request).await?)?.json()?)
        }
        ClusterCommand::Recover { lost } => {
            let path = format!("/v1/cluster/recover?lost={}", segment(lost.as_bytes()));
            let response = expect_success(client.send(Request::post(path, "")).await?)?.json()?;
            print_recovery_result(&output, &response)
        }
        ClusterCommand::Remove { node } => {
            let path = format!("/v1/cluster/members/{}", segment(node.as_bytes()));
            let response = expect_success(client.send(Request::delete(path)).await?)?.json()?;
            print_removal_result(&output, &response)
        }
    }
}

/// Fails if `--endpoint` lists several nodes, because the command would then act on an arbitrary
/// one.
fn require_one_node(global_args: &GlobalArgs) -> Result<(), CliError> {
    if global_args.endpoint.contains(',') {
        Err(CliError::Usage("specify exactly one node with --endpoint".to_owned()))
    } else {
        Ok(())
    }
}

async fn drain(
    global_args: &GlobalArgs,
    output: &Output,
    client: &Client,
    stop_draining: bool,
) -> Result<(), CliError> {
    require_one_node(global_args)?;
    let request = if stop_draining {
        Request::delete("/v1/cluster/drain")
    } else {
        Request::post("/v1/cluster/drain", "")
    };
    let response: Value = expect_success(client.send(request).await?)?.json()?;
    if output.json {
        return output.json(&response);
    }
    let node = cell(&response["node"]);
    output.line(&if stop_draining && response["was_drained"] == false {
        format!("{node} was not draining, so nothing changed; --endpoint selects another node")
    } else if stop_draining {
        format!("{node} is no longer draining")
    } else {
        format!(
            "{node} is draining and still serves requests; stop it when your load balancer no \
             longer sends it traffic"
        )
    })
}

async fn leave(
    global_args: &GlobalArgs,
    output: &Output,
    client: &Client,
    cancel: bool,
) -> Result<(), CliError> {
    require_one_node(global_args)?;
    let path = "/v1/cluster/leave";
    let request = if cancel { Request::delete(path) } else { Request::post(path, "") };
    let response: Value = expect_success(client.send(request).await?)?.json()?;
    if output.json {
        return output.json(&response);
    }
    if cancel {
        return output.line(&format!("{} stays in the cluster", cell(&response["node"])));
    }
    output.line(&format!(
        "{} is leaving: it serves until its data is handed off, and logs when it may be stopped; \
         `kinfold cluster status` on another node shows it as leaving until then",
        cell(&response["node"])
    ))?;
    for warning in array_field(&response, "warnings") {
        logging::print_to_stderr(&format!("kinfold: warning: {}", cell(warning)));
    }
    Ok(())
}

fn print_acknowledgement(output: &Output, response: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(response);
    }
    let losses = array_field(response, "acknowledged");
    if losses.is_empty() {
        output.line("no reachable node reports data loss")?;
    }
    for loss in losses {
        output.line(&format!("acknowledged the data loss on {}", cell(&loss["node"])))?;
        let items = array_field(loss, "items");
        for item in items {
            let fields =
                ["table", "partition_key", "partition_key_base64", "sort_key", "sort_key_base64"];
            let parts = fields.iter().filter_map(|field| item.get(field)).map(cell);
            output
                .line(&format!("  item {}", escape_controls(&Vec::from_iter(parts).join("/"))))?;
        }
        let omitted = loss["count"].as_u64().unwrap_or(0).saturating_sub(items.len() as u64);
        if omitted > 0 {
            output.line(&format!("  {omitted} more items, which the node's log names"))?;
        }
        for table in array_field(loss, "tables") {
            output.line(&format!("  unknown items of table {}", cell(table)))?;
        }
        if loss["unknown"] == true {
            output.line("  unknown items of any table")?;
        }
    }
    for node in array_field(response, "unreachable_nodes") {
        let node = cell(node);
        logging::print_to_stderr(&format!(
            "kinfold: warning: {node} did not respond; it will report any loss that the others have not seen"
        ));
    }
    Ok(())
}

fn print_recovery_result(output: &Output, response: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(response);
    }
    let names: Vec<String> = array_field(response, "lost").iter().map(cell).collect();
    output.line(&format!(
        "removed as lost: {}; empty their data directories before you restart them",
        names.join(", ")
    ))?;
    output.line(&cell(&response["says"]))
}

fn print_removal_result(output: &Output, response: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(response);
    }
    output.line(&format!(
        "{} is removed: the other nodes take over its partitions, and `kinfold cluster status` \
         shows how many are under-replicated; empty its data directory before you restart it",
        cell(&response["node"])
    ))
}

fn print_status(output: &Output, response: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(response);
    }
    let columns =
        ["node", "address", "release", "status", "up", "zone", "weight", "partitions", "hints"];
    let rows = array_field(response, "members")
        .iter()
        .map(|member| {
            let offset = member["clock_offset_us"]
                .as_i64()
                .map_or_else(|| "-".to_owned(), format_clock_offset);
            let cells = columns.iter().map(|key| cell(&member[key]));
            cells.chain([offset]).collect()
        })
        .collect();
    output.table(&[&columns[..], &["clock"]].concat(), rows)?;
    let (newest_layout_version, read_layout_version) =
        (&response["layout_version"], &response["layout_read"]);
    let transition_suffix =
        if newest_layout_version == read_layout_version || read_layout_version.is_null() {
            String::new()
        } else {
            format!(" (reads still use {})", cell(read_layout_version))
        };
    output.line(&format!(
        "seen from {}, layout {}{transition_suffix}, {} under-replicated partitions, {} \
         misplaced replicas",
        cell(&response["node"]),
        cell(newest_layout_version),
        cell(&response["under_replicated"]),
        cell(&response["strays"]),
    ))?;
    let awaited: Vec<String> =
        array_field(response, "upgrade_waits_for").iter().map(cell).collect();
    if !awaited.is_empty() {
        output.line(&format!(
            "the upgrade waits for {}; until it is complete, any node can go back to {}",
            awaited.join(", "),
            cell(&response["oldest_release"]["release"]),
        ))?;
    }
    for transfer in array_field(response, "transfers") {
        output.line(&format!(
            "{} is rebuilding from {}: {} of {} partitions",
            cell(&transfer["to"]),
            cell(&transfer["from"]),
            cell(&transfer["partitions_done"]),
            cell(&transfer["partitions"]),
        ))?;
    }
    for line in
        array_field(response, "warnings").iter().chain(array_field(&response["strict"], "says"))
    {
        output.line(&cell(line))?;
    }
    print_config_drift(output, array_field(response, "config_drift"))?;
    for line in security_summary(array_field(response, "members")) {
        output.line(&line)?;
    }
    let jobs = array_field(response, "jobs").iter();
    let rows: Vec<_> =
        jobs.filter(|job| job["state"] != "idle" && job["state"] != "done").map(job_row).collect();
    if rows.is_empty() {
        return Ok(());
    }
    output.line("")?;
    output.table(
        &["job", "subject", "node", "state", "progress", "remaining", "stalled", "last error"],
        rows,
    )
}

/// Prints each difference between a config file and the cluster once, with the nodes that have it.
fn print_config_drift(output: &Output, reports: &[Value]) -> Result<(), CliError> {
    let mut nodes_by_difference: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for report in reports {
        let listed = array_field(report, "differences");
        let differences = listed.iter().map(|difference| {
            let [key, file, cluster] =
                ["key", "file", "cluster"].map(|field| cell(&difference[field]));
            format!("{key} is {file} in the file, but {cluster} in the cluster")
        });
        let omitted = report["count"].as_u64().unwrap_or(0).saturating_sub(listed.len() as u64);
        let omitted = (omitted > 0)
            .then(|| format!("there are {omitted} more; `kinfold config diff FILE` lists all"));
        for difference in differences.chain(omitted) {
            nodes_by_difference.entry(difference).or_default().push(cell(&report["node"]));
        }
    }
    nodes_by_difference.iter().try_for_each(|(difference, nodes)| {
        output.line(&format!("config drift on {}: {difference}", nodes.join(", ")))
    })
}

fn job_row(job: &Value) -> Vec<String> {
    let [done, total] = ["done", "total"].map(|key| job["progress"][key].as_u64());
    let progress = done.zip(total).map(|(done, total)| {
        let percent = (100.0 * done as f64 / total as f64).floor();
        if job["progress"]["unit"] != "bytes" {
            return format!("{percent}%");
        }
        format!(
            "{percent}%: {} done, {} left",
            ByteSize(done),
            ByteSize(total.saturating_sub(done))
        )
    });
    let [remaining, stalled] = ["remaining_seconds", "stalled_seconds"].map(|key| {
        let seconds = job[key].as_u64().filter(|seconds| *seconds > 0)?;
        Some(duration::format(Duration::from_secs(seconds)))
    });
    let mut row = ["name", "subject", "node", "state"].map(|key| cell(&job[key])).to_vec();
    row.extend([progress, remaining, stalled].map(|text| cell(&text.into())));
    row.push(escape_controls(&cell(&job["last_error"])));
    row
}

/// Returns one line per combination of authentication mode and secrets, or no lines if
/// authentication is off everywhere. Differences matter: a single node without authentication
/// exposes the whole cluster.
fn security_summary(members: &[Value]) -> Vec<String> {
    let mut nodes_by_status: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for member in members {
        let secrets: Vec<String> = array_field(member, "secrets").iter().map(cell).collect();
        let secrets = if secrets.is_empty() {
            "no secret".to_owned()
        } else {
            format!("secrets {}", secrets.join(" and "))
        };
        // Treat a missing authentication mode as "off": releases without authentication do not
        // report a mode.
        let mode = member["access"].as_str().unwrap_or("off");
        let security_status = (mode.to_owned(), secrets);
        nodes_by_status.entry(security_status).or_default().push(cell(&member["node"]));
    }
    let is_uniform = nodes_by_status.len() == 1;
    let reported_groups =
        nodes_by_status.iter().filter(|((mode, _), _)| !is_uniform || mode != "off");
    reported_groups
        .map(|((mode, secrets), nodes)| {
            let nodes = if is_uniform { "all members".to_owned() } else { nodes.join(", ") };
            format!("access mode {mode}: {nodes}, with {secrets}")
        })
        .collect()
}

/// Formats a clock offset in milliseconds, which is about the precision of the gossip measurement.
fn format_clock_offset(microseconds: i64) -> String {
    format!("{:+.1}ms", microseconds as f64 / 1000.0)
}

fn print_preference_list(output: &Output, response: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(response);
    }
    let rows = array_field(response, "preference_list")
        .iter()
        .enumerate()
        .map(|(index, replica)| {
            let role = match replica["primary"].as_bool() {
                Some(true) => "primary",
                Some(false) => "fallback",
                None => "-",
            };
            vec![
                (index + 1).to_string(),
                cell(&replica["node"]),
                cell(&replica["address"]),
                role.to_owned(),
                cell(&replica["up"]),
            ]
        })
        .collect();
    output.table(&["rank", "node", "address", "role", "up"], rows)?;
    output.line(&format!(
        "partition {}, position {}",
        cell(&response["partition"]),
        cell(&response["position"])
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rebuild_shows_bytes_and_the_remaining_time() {
        let progress = json!({"done": 1 << 30, "total": 4u64 << 30, "unit": "bytes"});
        let row = job_row(&json!({"progress": progress, "remaining_seconds": 90}));
        assert_eq!(row[4..6], ["25%: 1.0 GiB done, 3.0 GiB left", "1m 30s"]);
    }

    #[test]
    fn security_summary_groups_members_by_auth_mode() {
        let member = |node: &str, mode: &str, secrets: &[&str]| json!({"node": node, "access": mode, "secrets": secrets});
        let auth_off_members = [member("a", "off", &[]), json!({"node": "b"})];
        assert_eq!(security_summary(&auth_off_members), Vec::<String>::new());
        let enforcing_members = [member("a", "enforce", &["1f"]), member("b", "enforce", &["1f"])];
        let line = "access mode enforce: all members, with secrets 1f";
        assert_eq!(security_summary(&enforcing_members), [line]);
        let mixed_members = [member("a", "enforce", &["1f", "2e"]), member("b", "off", &[])];
        let lines = [
            "access mode enforce: a, with secrets 1f and 2e",
            "access mode off: b, with no secret",
        ];
        assert_eq!(security_summary(&mixed_members), lines);
    }
}
