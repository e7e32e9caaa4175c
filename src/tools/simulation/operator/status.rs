//! What an operator sees of a node: its `/readyz` and its `kinfold cluster status`.

use kinfold_cluster::membership::MemberStatus;

use crate::Simulation;

/// Returns the first reason to keep waiting that the node shows, or `None` if it is healthy.
pub(super) fn find_problem(sim: &mut Simulation, node: usize) -> Option<String> {
    let problem = find_local_problem(sim, node);
    if problem.is_some() || sim.strict_items.is_empty() {
        return problem;
    }
    // Like the server, report the node's state at the end of the query to the Raft groups.
    sim.replication_warning(node).or_else(|| find_local_problem(sim, node))
}

fn find_local_problem(sim: &Simulation, node: usize) -> Option<String> {
    let Some(machine) = sim.machine(node) else {
        return Some(format!("n{node} does not respond"));
    };
    if let Err(reason) = machine.traffic_readiness() {
        return Some(format!("n{node} is not ready: {reason}"));
    }
    let members = machine.membership().members();
    let members: Vec<_> = members.filter(|member| member.status != MemberStatus::Removed).collect();
    if members.len() != sim.members().len() {
        return Some(format!("n{node} lists {} members", members.len()));
    }
    for member in members {
        if member.status != MemberStatus::Up || !machine.is_up(member.node) {
            return Some(format!("n{node} does not show {} as up", member.name));
        }
        if machine.hint_count(member.node) > 0 {
            return Some(format!("n{node} shows hints for {}", member.name));
        }
    }
    let count = machine.under_replicated_partition_count();
    (count > 0).then(|| format!("n{node} shows {count} under-replicated partitions"))
}
