//! Limits the memory for heavy items: requests for them take turns.
//!
//! Blind writes make an item as large as all its versions together, many times the largest value,
//! and its answer takes the same memory again. So a request for such an item waits for room before
//! the item is read. Promises: heavy items and the answers made of them take at most
//! [`MAX_ITEM_BYTES`] together, or a single one has all of it; requests get room in the order in
//! which they asked; a request that waits holds nothing in memory. Requests for light items never
//! wait here, nor for those that do.
//!
//! Not promised: the same for an item that this node does not store and has not met. Then only its
//! answer waits for room.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::gate::MAX_ITEM_BYTES;
use super::problem::{Code, Problem};
use crate::clock::Stopwatch;
use crate::protocol::message::Response as NodeResponse;

/// From which size on the versions in an answer wait for room.
const HEAVY_BYTES: u64 = 1 << 20;
/// The unit in which room is counted.
const UNIT_BYTES: u64 = 1 << 10;
/// All the room that there is.
const UNITS: u32 = (MAX_ITEM_BYTES / UNIT_BYTES) as u32;

/// The room for heavy items.
#[derive(Clone)]
pub struct Rooms(Arc<Semaphore>);

/// The room of one request; none for a light item. It is given back when this is dropped.
#[derive(Default)]
pub struct Room(Option<OwnedSemaphorePermit>);

/// An answer, with the room that it takes until hyper drops it.
struct Housed {
    bytes: Bytes,
    _room: Room,
}

impl AsRef<[u8]> for Housed {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for Rooms {
    fn default() -> Self {
        Rooms(Arc::new(Semaphore::new(UNITS as usize)))
    }
}

/// How many units this many bytes take.
fn units(bytes: u64) -> u32 {
    bytes.div_ceil(UNIT_BYTES).min(UNITS.into()) as u32
}

impl Rooms {
    /// Waits for room for an item of this size, and subtracts the time from the request's timeout.
    /// A quarter of the timeout is left for the request itself.
    pub async fn wait(&self, weight: u64, timeout_ms: &mut u64) -> Result<Room, Problem> {
        if weight == 0 {
            return Ok(Room::default());
        }
        let begun = Stopwatch::start();
        // This is for the versions, and for their JSON, which takes four letters for three bytes.
        let wanted = self.0.clone().acquire_many_owned(units(weight * 5 / 2));
        let patience = Duration::from_millis(*timeout_ms - *timeout_ms / 4);
        let Ok(Ok(room)) = timeout(patience, wanted).await else {
            return Err(Problem::new(
                Code::Overloaded,
                format_args!(
                    "this is about an item whose versions have {} MiB together, and this node has \
                     room for few of that size at a time; nothing was done; try again after a \
                     moment, at another node, or with a longer timeout_ms. A write that sends the \
                     Kinfold-Context of a read replaces the versions that were read",
                    weight.div_ceil(1 << 20)
                ),
            ));
        };
        *timeout_ms = timeout_ms.saturating_sub(begun.elapsed_ns() / 1_000_000);
        Ok(Room(Some(room)))
    }
}

/// The size of the versions in a node's answer; 0 if they are few. Only from this a node learns
/// that an item is heavy which it does not store.
pub fn weight(told: &NodeResponse) -> u64 {
    let NodeResponse::Siblings { set, .. } = told else {
        return 0;
    };
    let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
    let bytes: u64 = values.map(|value| value.len() as u64).sum();
    if bytes >= HEAVY_BYTES { bytes } else { 0 }
}

impl Room {
    /// Whether this is no room.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// An answer that keeps the room which it takes for as long as it exists. The rest is given
    /// back.
    pub fn house(mut self, bytes: Bytes) -> Bytes {
        if let Some(room) = &mut self.0 {
            let spare = room.num_permits().saturating_sub(units(bytes.len() as u64) as usize);
            drop(room.split(spare));
        }
        Bytes::from_owner(Housed { bytes, _room: self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The room for an item, if there is enough at this moment.
    async fn finds(rooms: &Rooms, weight: u64) -> Option<Room> {
        rooms.wait(weight, &mut 4).await.ok()
    }

    #[tokio::test]
    async fn heavy_items_have_their_turns_and_light_ones_do_not_wait() {
        let rooms = Rooms::default();
        let huge = finds(&rooms, 1 << 40).await.expect("one has room");
        assert!(finds(&rooms, 1).await.is_none());
        assert!(finds(&rooms, 0).await.is_some_and(|room| room.is_none()));
        // The answer takes less room than the item did.
        let answer = huge.house(Bytes::from(vec![1; 10 * MIB as usize]));
        let others = finds(&rooms, 21 * MIB).await.expect("there is room");
        assert!(finds(&rooms, 2 * MIB).await.is_none());
        let part = answer.slice(..1);
        drop(answer);
        assert!(finds(&rooms, 2 * MIB).await.is_none(), "it is still there");
        drop(part);
        assert!(finds(&rooms, 2 * MIB).await.is_some());
        drop(others);
        assert_eq!(rooms.0.available_permits(), UNITS as usize);
    }

    #[tokio::test]
    async fn who_waits_has_less_time_then() {
        let rooms = Rooms::default();
        let first = finds(&rooms, 1 << 40).await;
        let mut timeout_ms = 60_000;
        let ending = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            drop(first);
        };
        let (room, ()) = tokio::join!(rooms.wait(MIB, &mut timeout_ms), ending);
        assert!(room.is_ok_and(|room| !room.is_none()));
        assert!((30_000..=59_995).contains(&timeout_ms), "{timeout_ms}");
    }
}
