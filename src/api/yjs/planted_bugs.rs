//! The [planted bugs](kinfold_causality::planted_bugs) of this crate.

use kinfold_causality::planted_bugs::Bug;
pub(crate) use kinfold_causality::planted_bugs::is_planted;

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// A Yjs room sends the document before it asks for the client's edits.
    RoomRespondsBeforeRequest,
    /// A Yjs room drops a rejected edit without disconnecting its author.
    RoomRejectsSilently,
    /// A Yjs room gives up the edit of a client that left without an error.
    RoomDropsEditsAfterOutage,
    /// A Yjs room takes its own write for the only change.
    RoomWriteHidesOthers,
    /// A Yjs room does not ask its clients for edits that another node relayed.
    RoomSkipsResync,
    /// A Yjs room notices a deletion only while the item is absent.
    RoomMissesRecreation,
    /// A Yjs room stores edits of a deleted document.
    RoomWritesToAnyIncarnation,
    /// A Yjs room also disconnects the clients that joined after a deletion.
    RoomClosesLaterVisitors,
    /// A Yjs room sends a deleted document's edits to later visitors.
    RoomRelaysAcrossIncarnations,
    /// A Yjs room misses a change whose notification was lost.
    RoomNotifiedOnlyOnce,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}
