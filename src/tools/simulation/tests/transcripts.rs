//! Golden-file tests that show the replication protocol as readable transcripts.
//!
//! Each file under `transcripts/` is a script of commands with their expected output.
//! `UPDATE_GOLDENFILES=1 cargo test transcripts` regenerates the output; review the diff like code.
//! A dot is printed as node and counter, with a letter for each later epoch (`n0:1`, `n0b:1`). The
//! network is fast and only has the faults that the script injects.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::{Command, Context as ScriptContext, Runner};
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot};
use kinfold_causality::id::NodeId;
use kinfold_causality::restore::restoring_node;
use kinfold_causality::restore::rewrite_for_restore;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};

use crate::client_requests::put_text;
use crate::{RAW_TABLE, SimSettings, Simulation, UNION_TABLE};

#[derive(Default)]
struct TranscriptRunner {
    sim: Option<Simulation>,
    /// Causal context tokens, keyed by the name that the script gave them.
    saved_contexts: BTreeMap<String, Context>,
    /// Saved read results, keyed by the name that the script gave them.
    saved_reads: BTreeMap<String, SiblingSet>,
    /// Each node's writer epochs in order of first appearance, used to print the random epochs as
    /// letters.
    epochs_by_node: BTreeMap<NodeId, Vec<u64>>,
}

impl TranscriptRunner {
    fn sim(&mut self) -> &mut Simulation {
        self.sim.as_mut().expect("a script begins with `cluster`")
    }

    fn node_name(node: NodeId) -> String {
        let nodes =
            (0..10).map(|number| format!("n{number}")).map(|name| (NodeId::from_name(&name), name));
        let restores =
            ["first", "second"].map(|run| (restoring_node(run), format!("restored by {run}")));
        nodes
            .chain(restores)
            .find_map(|(id, name)| (id == node).then_some(name))
            .unwrap_or_else(|| node.to_string())
    }

    fn format_actor(&mut self, actor: Actor) -> String {
        let epochs = self.epochs_by_node.entry(actor.node).or_default();
        let epoch_index = match epochs.iter().position(|epoch| *epoch == actor.epoch.0) {
            Some(epoch_index) => epoch_index,
            None => {
                epochs.push(actor.epoch.0);
                epochs.len() - 1
            }
        };
        let epoch_suffix =
            if epoch_index == 0 { "" } else { ["b", "c", "d", "e", "f"][epoch_index - 1] };
        format!("{}{epoch_suffix}", Self::node_name(actor.node))
    }

    fn format_dot(&mut self, dot: Dot) -> String {
        format!("{}:{}", self.format_actor(dot.actor), dot.counter)
    }

    fn format_context(&mut self, context: &Context) -> String {
        let mut parts = Vec::new();
        for (actor, seen_counters) in context.iter() {
            let mut part = format!("{}:{}", self.format_actor(actor), seen_counters.contiguous);
            for counter in &seen_counters.dot_cloud {
                let _write_result = write!(part, "+{counter}");
            }
            parts.push((actor.node, part));
        }
        format!("{{{}}}", sort_by_node(parts).join(" "))
    }

    fn format_sibling_set(&mut self, set: &SiblingSet) -> String {
        if set.is_empty() {
            return "nothing".to_owned();
        }
        let mut parts = Vec::new();
        for (dot, version) in set.siblings() {
            let value = version
                .value
                .as_ref()
                .map_or_else(|| "tombstone".to_owned(), |value| value.escape_ascii().to_string());
            parts.push((dot.actor.node, format!("{}={value}", self.format_dot(dot))));
        }
        format!("[{}] {}", sort_by_node(parts).join(", "), self.format_context(set.context()))
    }

    fn format_response(&mut self, response: &Response) -> String {
        match response {
            Response::Value(value) => format!(
                "{} ({} sibling{}{})",
                value.value.escape_ascii(),
                value.siblings,
                if value.siblings == 1 { "" } else { "s" },
                if value.merged_by.is_some() { ", folded" } else { "" }
            ),
            Response::Siblings { set, .. } => self.format_sibling_set(set),
            Response::Absent { context: Some(_) } => "deleted".to_owned(),
            Response::Absent { context: None } => "absent".to_owned(),
            Response::Warned(response, _) => self.format_response(response),
            Response::Explained(explanation) => self.format_response(&explanation.response),
            Response::Written { context } => format!("token {}", self.format_context(context)),
            Response::Rejected(Rejection::QuorumUnmet { needed, got, may_be_stored }) => {
                let may_be_stored_suffix = if *may_be_stored { ", may be stored" } else { "" };
                format!("refused: {got} of {needed}{may_be_stored_suffix}")
            }
            Response::Rejected(rejection) => format!("refused: {rejection}"),
        }
    }
}

/// Sorts formatted entries by node, then by text. Sorting by epoch would be unstable, because
/// epochs are random.
fn sort_by_node(mut parts: Vec<(NodeId, String)>) -> Vec<String> {
    parts.sort_unstable();
    parts.into_iter().map(|(_, part)| part).collect()
}

fn parse_node(name: Option<&str>) -> Result<usize, Box<dyn Error>> {
    let name = name.ok_or("missing node")?;
    Ok(name.strip_prefix('n').ok_or("nodes are n0, n1, …")?.parse()?)
}

impl Runner for TranscriptRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &ScriptContext) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let output = match command.name.as_str() {
            // `cluster [nodes=3]` starts a cluster and waits until it has formed.
            "cluster" => {
                let nodes = args.take_key("nodes").unwrap_or("3").parse()?;
                let settings = SimSettings::fault_free(nodes);
                let mut sim = Simulation::new(1, settings);
                if !sim.run_until(20_000, Simulation::is_stable) {
                    return Err("the cluster did not form".into());
                }
                self.sim = Some(sim);
                String::new()
            }
            // `preference KEY` prints the preference list of a key in the table `raw`.
            "preference" => {
                let key = args.next_pos().ok_or("missing key")?.to_owned();
                let nodes = self.sim().preference_list(RAW_TABLE, key.as_bytes());
                nodes.into_iter().map(Self::node_name).collect::<Vec<_>>().join(" ")
            }
            // Client requests:
            // - `put NODE KEY=VALUE [token=NAME] [as=NAME] [w=N] [table=NAME]`
            // - `delete NODE KEY [token=NAME] [as=NAME] [w=N]`
            // - `get NODE KEY [r=N] [as=NAME] [table=NAME] [raw=false]`
            verb @ ("put" | "delete" | "get") => {
                let table = args.take_key("table").unwrap_or(RAW_TABLE).to_owned();
                let context_name = args.take_key("token").map(str::to_owned);
                let save_as = args.take_key("as").map(str::to_owned);
                let raw = args.take_key("raw").unwrap_or("true") == "true";
                let w = args.take_key("w").unwrap_or("2").parse()?;
                let r = args.take_key("r").unwrap_or("2").parse()?;
                let strict_quorum = args.take_key("strict").unwrap_or("false") == "true";
                let node_index = parse_node(args.next_pos())?;
                let client_context = match &context_name {
                    None => None,
                    Some(name) => {
                        Some(self.saved_contexts.get(name).cloned().ok_or("no such token")?)
                    }
                };
                let (key, operation) = match verb {
                    "put" => {
                        let (key, value) = args.next_key().ok_or("missing KEY=VALUE")?;
                        let operation = put_text(
                            client_context.unwrap_or_default(),
                            Bytes::from(value.to_owned()),
                        );
                        (key.to_owned(), operation)
                    }
                    "delete" => {
                        let key = args.next_pos().ok_or("missing key")?.to_owned();
                        (key, ItemOperation::Delete { client_context })
                    }
                    _ => (
                        args.next_pos().ok_or("missing key")?.to_owned(),
                        ItemOperation::Get { raw },
                    ),
                };
                let sim = self.sim();
                let id = sim.send_request(node_index, &table, key.as_bytes(), |request| {
                    ItemRequest { operation, r, w, strict_quorum, ..request }
                });
                sim.run_until(5_000, |sim| sim.responses.contains_key(&id));
                let response = sim.responses.remove(&id).ok_or("no response within 5 s")?;
                if let Some(name) = save_as {
                    if let Response::Siblings { set, .. } = &response {
                        self.saved_reads.insert(name.clone(), set.clone());
                    }
                    let context = match &response {
                        Response::Written { context } => context.clone(),
                        Response::Siblings { set, .. } => set.context().clone(),
                        Response::Value(value) => value.context.clone(),
                        Response::Absent { context: Some(context) } => context.clone(),
                        other => return Err(format!("no token in {other:?}").into()),
                    };
                    self.saved_contexts.insert(name, context);
                }
                self.format_response(&response)
            }
            // `restore NODE KEY from=NAME run=NAME` writes a saved read result back, as a backup
            // restore would.
            "restore" => {
                let from = args.take_key("from").ok_or("missing from=NAME")?;
                let set = self.saved_reads.get(from).ok_or("no such saved read")?;
                let set = rewrite_for_restore(set, args.take_key("run").ok_or("missing run=NAME")?);
                let node_index = parse_node(args.next_pos())?;
                let key = args.next_pos().ok_or("missing key")?.to_owned();
                let sim = self.sim();
                let id = sim.send_request(node_index, RAW_TABLE, key.as_bytes(), |request| {
                    ItemRequest { operation: ItemOperation::Restore { set }, ..request }
                });
                sim.run_until(5_000, |sim| sim.responses.contains_key(&id));
                let response = sim.responses.remove(&id).ok_or("no response within 5 s")?;
                self.format_response(&response)
            }
            // `stored KEY [table=NAME]` prints the siblings in every node's store.
            "stored" => {
                let table = args.take_key("table").unwrap_or(RAW_TABLE).to_owned();
                let key = args.next_pos().ok_or("missing key")?.to_owned();
                let sim = self.sim();
                let sibling_sets: Vec<SiblingSet> = (0..sim.len())
                    .map(|node| sim.stored_state(node, &table, key.as_bytes()))
                    .collect();
                let mut lines = Vec::new();
                for (node, set) in sibling_sets.iter().enumerate() {
                    lines.push(format!("n{node} {}", self.format_sibling_set(set)));
                }
                lines.join("\n")
            }
            "hints" => self.sim().pending_hints().to_string(),
            "crash" => {
                let node_index = parse_node(args.next_pos())?;
                self.sim().crash(node_index);
                String::new()
            }
            "start" => {
                let node_index = parse_node(args.next_pos())?;
                self.sim().start(node_index);
                String::new()
            }
            "wipe" => {
                let node_index = parse_node(args.next_pos())?;
                self.sim().wipe_disk(node_index);
                String::new()
            }
            // `pause NODE` suspends the node's state machine.
            "pause" => {
                let node_index = parse_node(args.next_pos())?;
                self.sim().pause(node_index);
                String::new()
            }
            "resume" => {
                let node_index = parse_node(args.next_pos())?;
                self.sim().resume(node_index);
                String::new()
            }
            // `cut FROM TO` drops all further messages in that direction.
            "cut" => {
                let (from, to) = (parse_node(args.next_pos())?, parse_node(args.next_pos())?);
                self.sim().cut_link(from, to);
                String::new()
            }
            "mend" => {
                self.sim().restore_links();
                String::new()
            }
            // `run SECONDS` advances simulated time.
            "run" => {
                let seconds: u64 = args.next_pos().ok_or("missing duration")?.parse()?;
                self.sim().run(seconds * 1000);
                String::new()
            }
            other => return Err(format!("unknown command {other}").into()),
        };
        args.reject_next()?;
        Ok(output)
    }
}

fn run_transcript(name: &str) {
    let path = format!("{}/tests/transcripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut TranscriptRunner::default(), &path)
        .unwrap_or_else(|error| panic!("{name} does not match its expected output: {error}"));
}

#[test]
fn version_evolution() {
    run_transcript("version_evolution");
}

#[test]
fn interleaved_writers() {
    run_transcript("interleaved_writers");
}

#[test]
fn dead_primary() {
    run_transcript("dead_primary");
}

#[test]
fn paused_node_transcript() {
    run_transcript("after_a_pause");
}

#[test]
fn late_hint_transcript() {
    run_transcript("late_hint");
}

#[test]
fn merge_before_store_transcript() {
    run_transcript("folding_before_storing");
    assert_eq!(UNION_TABLE, "union", "the transcript uses this table name");
}

#[test]
fn read_repair() {
    run_transcript("read_repair");
}

#[test]
fn restore_transcript() {
    run_transcript("restore");
}

#[test]
fn wiped_disk_transcript() {
    run_transcript("amnesia");
}
