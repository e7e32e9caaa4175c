//! How a simulated cluster is configured and first started.

use kinfold_base::clock::SeededRng;
use kinfold_protocol::effect::Address;
use kinfold_protocol::message::Message;

use crate::random::Choose;
use crate::{Simulation, address};

/// Where the table definitions come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TableSource {
    /// Every node's config file declares the tables.
    #[default]
    AllConfigs,
    /// Only the config files of odd-numbered nodes declare them.
    SomeConfigs,
    /// They are created once. A new or wiped node learns of them from its peers.
    Api,
}

/// The seeds in the config files of the initial nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SeedList {
    /// All members.
    #[default]
    AllMembers,
    /// The first three nodes.
    FirstThree,
    /// Only the first node.
    First,
    /// Only the preceding node.
    Predecessor,
}

/// The configuration and start order of a cluster. By default, identical nodes start at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Setup {
    pub table_source: TableSource,
    pub seed_list: SeedList,
    /// Whether the first seed waits for all other seeds at its first start. It always does after a
    /// restart, because it could otherwise bootstrap a second cluster on a wiped disk.
    pub requires_all_seeds: bool,
    /// If not 0, the nodes start in random order, at most this far apart.
    pub max_start_gap_ms: u64,
    /// Additional delay of messages that carry members or layouts.
    pub membership_delay_ms: u64,
    /// Additional delay of messages that carry table definitions.
    pub catalog_delay_ms: u64,
    /// Additional delay of messages that carry modules.
    pub module_delay_ms: u64,
}

impl Setup {
    /// Draws every field at random.
    pub(crate) fn random(rng: &mut SeededRng) -> Self {
        use {SeedList::*, TableSource::*};
        const DELAYS_MS: [u64; 4] = [0, 0, 40, 300];
        Setup {
            table_source: rng.choose(&[AllConfigs, SomeConfigs, Api]),
            seed_list: rng.choose(&[AllMembers, FirstThree, First, Predecessor]),
            max_start_gap_ms: rng.choose(&[0, 100, 3_000]),
            membership_delay_ms: rng.choose(&DELAYS_MS),
            catalog_delay_ms: rng.choose(&DELAYS_MS),
            module_delay_ms: rng.choose(&DELAYS_MS),
            requires_all_seeds: rng.choose(&[false, false, true]),
        }
    }

    /// Returns the seeds with which a node is first configured.
    pub(crate) fn seeds(&self, node: usize, node_count: usize) -> Vec<Address> {
        match self.seed_list {
            SeedList::AllMembers | SeedList::FirstThree => {
                (0..node_count.min(3)).map(address).collect()
            }
            SeedList::First => vec![address(0)],
            SeedList::Predecessor => vec![address(node.saturating_sub(1))],
        }
    }

    /// Returns the additional delay of a message.
    pub(crate) fn delay_ms(&self, message: &Message) -> u64 {
        match message {
            Message::GossipUpdate(delta) if delta.catalog.is_some() => self.catalog_delay_ms,
            Message::GossipUpdate(delta) if delta.members.len() + delta.layouts.len() > 0 => {
                self.membership_delay_ms
            }
            Message::CatalogUpdate { .. } => self.catalog_delay_ms,
            Message::FetchModuleResponse { .. } => self.module_delay_ms,
            _ => 0,
        }
    }
}

impl Simulation {
    /// Starts the given nodes in the order that the setup prescribes.
    pub(crate) fn start_nodes(&mut self, nodes: Vec<usize>) {
        let max_gap_ms = self.settings.setup.max_start_gap_ms;
        if max_gap_ms == 0 {
            return nodes.into_iter().for_each(|node| self.start(node));
        }
        for node in self.rng.shuffled(nodes) {
            self.start(node);
            let gap_ms = self.rng.below(max_gap_ms);
            self.run(gap_ms);
        }
    }

    /// Adds the current members to a starting node's seeds where an operator would have to: if the
    /// node is new, if one of its seeds has left, or if it would restart with no other seed.
    pub(crate) fn update_seeds(&mut self, node: usize) {
        let members: Vec<Address> = self.members().into_iter().map(address).collect();
        let is_restart = self.nodes[node].incarnation > 0;
        let seeds = &mut self.nodes[node].identity.seeds;
        if self.settings.setup.seed_list == SeedList::AllMembers
            || node >= self.settings.node_count
            || seeds.iter().any(|seed| !members.contains(seed))
            || is_restart && *seeds == [address(node)]
        {
            for member in members {
                if !seeds.contains(&member) {
                    seeds.push(member);
                }
            }
        }
    }

    /// Returns whether the node adds the scenario's tables to its catalog at its current start.
    pub(crate) fn declares_tables(&self, node: usize) -> bool {
        match self.settings.setup.table_source {
            TableSource::AllConfigs => true,
            TableSource::SomeConfigs => node % 2 == 1 || self.settings.node_count == 1,
            TableSource::Api => (node, self.nodes[node].incarnation) == (0, 1),
        }
    }
}
