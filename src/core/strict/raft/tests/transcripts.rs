//! Golden-file tests that show Raft as readable transcripts.
//!
//! Each file under `transcripts/` is a script of commands with their expected output.
//! `UPDATE_GOLDENFILES=1 cargo test -p kinfold-strict transcripts` regenerates the output; review
//! the diff like code. A log position is printed as `index@term`, and a message when it is sent.
//! Parentheses around a command hide its output. Time is simulated, and only `run` advances it.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use goldenscript::{Command as ScriptCommand, Context, Runner};

use super::simulation::{RaftSimulation, SimulatedNode, put};
use crate::entry::{Command, Entry, Member, Membership};
use crate::raft::{Action, Message, MessageBody, Raft, Role};

const SEED: u64 = 1;

/// Collects the transcript lines of a simulation.
#[derive(Default)]
pub struct Recorder {
    lines: Vec<String>,
    /// The last recorded state of each member.
    states: BTreeMap<Member, String>,
}

impl Recorder {
    /// Appends transcript lines for one event: the member's state if it changed, then the actions
    /// that the member emitted.
    pub fn record_step(
        &mut self,
        raft: &Raft,
        actions: &[Action],
        failed_links: &BTreeSet<(usize, usize)>,
    ) {
        let (me, state) = (node_name(raft.me), format_state(raft));
        if self.states.insert(raft.me, state.clone()).as_ref() != Some(&state) {
            self.lines.push(format!("{me} is {state}"));
        }
        self.lines.extend(actions.iter().filter_map(|action| match action {
            Action::Send { to, message } => {
                let is_dropped = failed_links.contains(&(node_index(raft.me), node_index(*to)));
                let (message, dropped_suffix) =
                    (format_message(message), text_if(is_dropped, " (dropped)"));
                Some(format!("  {me} -> {} {message}{dropped_suffix}", node_name(*to)))
            }
            Action::Apply { entries } => {
                Some(format!("{me} applies {}", format_list(entries, |entry| format_entry(entry))))
            }
            Action::NeedsSnapshot { member } => {
                Some(format!("{me} reports that {} needs a snapshot", node_name(*member)))
            }
            _ => None,
        }));
    }
}

fn node_index(member: Member) -> usize {
    member.node.0 as usize - 1
}

fn node_name(member: Member) -> String {
    format!("n{}", node_index(member))
}

fn text_if(is_set: bool, text: &str) -> &str {
    if is_set { text } else { "" }
}

fn format_list<T>(items: impl IntoIterator<Item = T>, format: impl Fn(T) -> String) -> String {
    format!("[{}]", items.into_iter().map(format).collect::<Vec<_>>().join(", "))
}

fn format_state(raft: &Raft) -> String {
    let role = match raft.role {
        _ if raft.is_removed() => "removed",
        Role::Follower(_) => "follower",
        Role::PreCandidate { .. } => "pre-candidate",
        Role::Candidate { .. } => "candidate",
        Role::Leader(_) => "leader",
    };
    let snapshot_suffix = text_if(!raft.has_full_state, ", receiving a snapshot");
    format!("{role} in term {}{snapshot_suffix}", raft.hard_state.term)
}

fn format_position(entry: &Entry) -> String {
    format!("{}@{}", entry.index, entry.term)
}

fn format_entry(entry: &Entry) -> String {
    let command = match &entry.command {
        Command::Write(_) => "put".to_owned(),
        Command::SetMembership(Membership { voters, outgoing_voters, learners, .. }) => {
            [("voters", voters), ("outgoing", outgoing_voters), ("learners", learners)]
                .into_iter()
                .filter(|(_, members)| !members.is_empty())
                .map(|(role, members)| {
                    format!("{role}={}", format_list(members.iter().copied(), node_name))
                })
                .collect::<Vec<_>>()
                .join(" ")
        }
        other => format!("{other:?}").to_lowercase(),
    };
    format!("{} {command}", format_position(entry))
}

fn format_message(Message { term, body }: &Message) -> String {
    match body {
        MessageBody::AppendEntries { prev_log, entries, commit_index, quiesce, .. } => format!(
            "AppendEntries term={term} prev={}@{} {} commit={commit_index}{}",
            prev_log.0,
            prev_log.1,
            format_list(entries, |entry| format_position(entry)),
            text_if(*quiesce, " quiesce"),
        ),
        MessageBody::AppendResponse { match_index, rejected_index, .. } => {
            let rejected_suffix = rejected_index.map(|index| format!(" rejected={index}"));
            let rejected_suffix = rejected_suffix.unwrap_or_default();
            format!("AppendResponse term={term} match={match_index}{rejected_suffix}")
        }
        MessageBody::RequestVote { last_log: (index, last_term), pre_vote, transfer } => format!(
            "RequestVote term={term} last={index}@{last_term}{}{}",
            text_if(*pre_vote, " pre-vote"),
            text_if(*transfer, " transfer"),
        ),
        MessageBody::VoteResponse { pre_vote, granted } => {
            let outcome = if *granted { "granted" } else { "rejected" };
            format!("VoteResponse term={term}{} {outcome}", text_if(*pre_vote, " pre-vote"))
        }
        MessageBody::Removed { as_of, .. } => {
            format!("Removed term={term} as_of={}@{}", as_of.0, as_of.1)
        }
        MessageBody::TimeoutNow | MessageBody::ProbeLeader => format!("{body:?} term={term}"),
    }
}

fn format_status(node: &SimulatedNode) -> String {
    let status = match &node.raft {
        Some(raft) => format!(
            "{}, commit={} log={}{}",
            format_state(raft),
            raft.log.commit_index(),
            format_list(&node.disk.log, |entry| format_position(entry)),
            text_if(raft.is_quiescent(), " quiescent"),
        ),
        None if node.is_up => "no replica".to_owned(),
        None => "down".to_owned(),
    };
    format!("{}: {status}", node_name(node.me))
}

#[derive(Default)]
struct TranscriptRunner {
    sim: Option<RaftSimulation>,
    write_count: u64,
}

impl Runner for TranscriptRunner {
    type Command = ScriptCommand;

    fn run(&mut self, command: &ScriptCommand, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        // `cluster [nodes=3]` bootstraps a group whose voters are n0, n1 and n2.
        if command.name == "cluster" {
            let nodes = args.take_key("nodes").unwrap_or("3").parse()?;
            args.reject_next()?;
            let sim = self.sim.insert(RaftSimulation::new(SEED, nodes, 3));
            let rafts = sim.nodes.iter().filter_map(|node| node.raft.as_ref());
            let states = rafts.map(|raft| (raft.me, format_state(raft))).collect();
            sim.recorder = Some(Recorder { states, ..Recorder::default() });
            return Ok(String::new());
        }
        let sim = self.sim.as_mut().ok_or("a script begins with `cluster`")?;
        let mut nodes: Vec<usize> = Vec::new();
        while let Some(node) = args.next_pos() {
            let index = sim.nodes.iter().position(|other| node_name(other.me) == node);
            nodes.push(index.ok_or("unknown node")?);
        }
        let mut lines: Vec<String> = Vec::new();
        match (command.name.as_str(), &nodes[..]) {
            // `run ms=N` advances the clock.
            ("run", []) => {
                let duration_ms: u64 = args.take_key("ms").ok_or("missing ms")?.parse()?;
                sim.run_until(sim.now + duration_ms);
            }
            // `status` prints each node's role, commit index and log on disk.
            ("status", []) => lines.extend(sim.nodes.iter().map(format_status)),
            // `put NODE [count=1] [bytes=0]` proposes writes.
            ("put", &[node]) => {
                let count: u64 = args.take_key("count").unwrap_or("1").parse()?;
                let size: usize = args.take_key("bytes").unwrap_or("0").parse()?;
                for _ in 0..count {
                    self.write_count += 1;
                    let mut index = None;
                    sim.with_raft(node, |raft, now, actions| {
                        index = raft.propose(now, put(self.write_count, size), actions);
                    });
                    index.ok_or("the node does not accept writes")?;
                }
            }
            // `change_members LEADER VOTER...` starts a membership change.
            ("change_members", [leader, voters @ ..]) => {
                let voters = voters.iter().map(|voter| sim.nodes[*voter].me).collect();
                let target = Membership { voters, ..Membership::default() };
                sim.with_raft(*leader, |raft, now, actions| {
                    raft.change_members(now, &target, actions)
                });
            }
            // `wake NODE` reports that a request has waited too long for the leader.
            ("wake", &[node]) => sim.with_raft(node, |raft, now, actions| raft.wake(now, actions)),
            // `isolate NODE` drops a node's messages until `heal`. No failure detector notices.
            ("isolate", &[node]) => {
                let peers = (0..sim.nodes.len()).filter(|peer| *peer != node);
                sim.failed_links.extend(peers.flat_map(|peer| [(node, peer), (peer, node)]));
            }
            ("heal", []) => sim.heal_network(),
            // `kill NODE` crashes a node until `restart NODE`. The failure detectors notice.
            ("kill", &[node]) => sim.kill(node),
            ("restart", &[node]) => sim.restart(node),
            _ => return Err("unknown command or wrong number of nodes".into()),
        }
        args.reject_next()?;
        assert_eq!(sim.invariants.violation, None);
        lines.append(&mut sim.recorder.as_mut().expect("set by `cluster`").lines);
        Ok(lines.join("\n"))
    }
}

fn run_transcript(name: &str) {
    let path = format!("{}/raft/tests/transcripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut TranscriptRunner::default(), &path)
        .unwrap_or_else(|error| panic!("{name} does not match its expected output: {error}"));
}

#[test]
fn election() {
    run_transcript("election");
}

#[test]
fn divergent_log() {
    run_transcript("divergent_log");
}

#[test]
fn joint_consensus() {
    run_transcript("joint_consensus");
}

#[test]
fn snapshot() {
    run_transcript("snapshot");
}

#[test]
fn quiescence() {
    run_transcript("quiescence");
}
