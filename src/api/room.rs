//! A memory budget for requests that read large items.
//!
//! Blind writes accumulate siblings, so an item can be many times the maximum value size, and its
//! response needs as much memory again. Requests for such items reserve memory before reading them.
//!
//! Guarantees: large items and their responses use at most [`MAX_IN_FLIGHT_BYTES`] in total, unless
//! a single item takes the entire budget. Reservations are granted in FIFO order, and a waiting
//! request holds no item data. Requests for small items never wait here or behind those that do.
//!
//! If this node does not store an item and has not seen it before, its size is unknown, so memory
//! is reserved only for the response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::gate::MAX_ITEM_BYTES;
use super::problem::{Code, Problem};
use crate::clock::Stopwatch;
use crate::protocol::message::Response as NodeResponse;

/// The total sibling size at which a response needs a memory reservation.
const HEAVY_BYTES: u64 = 1 << 20;
/// The number of bytes that one semaphore permit represents.
const UNIT_BYTES: u64 = 1 << 10;
/// The size of the memory budget, in semaphore permits.
const UNITS: u32 = (MAX_ITEM_BYTES / UNIT_BYTES) as u32;

/// The memory budget shared by requests for large items.
#[derive(Clone)]
pub struct Rooms(Arc<Semaphore>);

/// One request's share of the large-item budget, released on drop. Empty for small items.
#[derive(Default)]
pub struct Room(Option<OwnedSemaphorePermit>);

/// A response body that holds its memory reservation until hyper drops it.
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

/// Converts a size to permits, capped at the entire budget.
fn units(bytes: u64) -> u32 {
    bytes.div_ceil(UNIT_BYTES).min(UNITS.into()) as u32
}

impl Rooms {
    /// Waits to reserve memory for an item, and deducts the wait from `timeout_ms`. Gives up after
    /// three quarters of the timeout, to leave time for the request itself.
    pub async fn wait(&self, weight: u64, timeout_ms: &mut u64) -> Result<Room, Problem> {
        if weight == 0 {
            return Ok(Room::default());
        }
        let begun = Stopwatch::start();
        // Reserve 2.5 times the size: once for the siblings, plus their base64 JSON encoding (4/3).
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

/// Returns the total size of a response's siblings, or 0 if it is below the large-item threshold.
/// This is how a node detects a large item that it does not store.
pub fn weight(told: &NodeResponse) -> u64 {
    let NodeResponse::Siblings { set, .. } = told else {
        return 0;
    };
    let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
    let bytes: u64 = values.map(|value| value.len() as u64).sum();
    if bytes >= HEAVY_BYTES { bytes } else { 0 }
}

impl Room {
    /// Returns true if no memory is reserved.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// Shrinks the reservation to the size of a response body and holds it until the body is
    /// dropped.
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

    /// Reserves memory for an item. Returns `None` if it is not available almost immediately.
    async fn finds(rooms: &Rooms, weight: u64) -> Option<Room> {
        rooms.wait(weight, &mut 4).await.ok()
    }

    #[tokio::test]
    async fn heavy_items_have_their_turns_and_light_ones_do_not_wait() {
        let rooms = Rooms::default();
        let huge = finds(&rooms, 1 << 40).await.expect("one has room");
        assert!(finds(&rooms, 1).await.is_none());
        assert!(finds(&rooms, 0).await.is_some_and(|room| room.is_none()));
        // The response is smaller than the item, so part of the reservation is released.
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
