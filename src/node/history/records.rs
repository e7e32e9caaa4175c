//! Reads a table's history per Raft group, for backups.
//!
//! A transaction takes effect when it commits, but each item's history record is written only when
//! its write intent is resolved. A backup that has read the items must therefore wait for those
//! intents to be resolved.

use std::time::Duration;

use crate::Node;
use crate::indexes::{about, upkeep};
use crate::protocol::catalog::Table;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::message::Refusal;
use crate::protocol::range::{KeyRange, SortKeys};
use crate::protocol::strict::derived::Shelf;
use crate::protocol::strict::request::{
    Ask, Begin, Followed, Following, Listed, Part, Response, Version,
};
use crate::protocol::strict::transactions::{HOMES, judging};

/// Maximum number of transaction records or history records read from a Raft group per request.
const LISTED: usize = 4_096;
const GROUP_BYTES: u32 = 256 << 10;
/// Number of Raft groups read in parallel.
const GROUPS: usize = 8;
const ANSWER_BYTES: usize = 8 << 20;
/// Maximum number of polls for unresolved write intents. The total wait exceeds the time needed to
/// clean up after a crashed coordinator.
const LOOKS: usize = 100;
const PAUSE: Duration = Duration::from_millis(100);

fn reading(shelf: Shelf, begin: Begin) -> Ask {
    let following = Following { begin, limit: LISTED as u32, max_bytes: GROUP_BYTES };
    Ask::History(shelf, following)
}

fn followed(told: Response) -> Option<Followed> {
    match told {
        Response::Followed(followed) => Some(followed),
        _ => None,
    }
}

impl Node {
    /// Scans the given ranges for records of committed transactions that may still have write
    /// intents, and returns their keys as ranges.
    async fn unsettled(
        &self,
        mut left: Vec<(Partition, KeyRange)>,
    ) -> Result<Vec<(Partition, KeyRange)>, Refusal> {
        let alone =
            |key: &ItemKey| KeyRange::of_partition_key(HOMES, &key.parts().1, &SortKeys::default());
        let mut found = Vec::new();
        while !left.is_empty() {
            let turn = left.split_off(left.len().saturating_sub(GROUPS));
            let list = |(group, range): &(_, KeyRange)| {
                about(HOMES, *group, upkeep(range.clone(), LISTED, Part::Values))
            };
            let lists = self.lists(turn.iter().map(list).collect()).await?;
            for ((group, range), Listed { items, reached }) in turn.into_iter().zip(lists) {
                let is_open =
                    |home| judging::read(Some(home)).is_some_and(|it| !it.items.is_empty());
                let open = items.iter().filter(|(_, home)| is_open(home));
                found.extend(open.map(|(key, _)| (group, alone(key))));
                left.extend(reached.map(|key| (group, range.beyond(&key, false))));
            }
        }
        Ok(found)
    }

    /// Returns a position per Raft group up to which the history contains every write committed
    /// before this call.
    pub async fn settled(&self, table: &Table, shelf: Shelf) -> Result<Vec<Version>, Refusal> {
        let groups = self.all_groups();
        let mut open = groups.iter().map(|it| (*it, KeyRange::of_table(HOMES))).collect();
        for _ in 0..LOOKS {
            open = self.unsettled(open).await?;
            if open.is_empty() {
                let asks = groups.iter().map(|it| about(table.id, *it, reading(shelf, Begin::Now)));
                return self.ask_all(asks, |told| Some(followed(told)?.reached)).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
        let why = "some transactions are not finished, since nodes of their items are away";
        Err(Refusal::NotReady(why.to_owned()))
    }

    /// Reads the history records after each group's position, until the response size limit is
    /// reached. Skips groups whose position is `None`.
    pub async fn records(
        &self,
        table: &Table,
        shelf: Shelf,
        places: &[Option<Version>],
    ) -> Result<Vec<(Partition, Followed)>, Refusal> {
        let wanted = self.all_groups().into_iter().zip(places);
        let wanted: Vec<_> = wanted.filter_map(|(group, place)| Some((group, (*place)?))).collect();
        let (mut all, mut bytes) = (Vec::new(), 0);
        for turn in wanted.chunks(GROUPS) {
            let asks = turn.iter().map(|(group, place)| {
                about(table.id, *group, reading(shelf, Begin::After(*place)))
            });
            for ((group, _), followed) in turn.iter().zip(self.ask_all(asks, followed).await?) {
                bytes += followed
                    .changes
                    .iter()
                    .filter_map(super::row)
                    .map(|it| it.len())
                    .sum::<usize>();
                all.push((*group, followed));
            }
            if bytes >= ANSWER_BYTES {
                break;
            }
        }
        Ok(all)
    }
}
