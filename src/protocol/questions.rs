//! Request/response framework for peer requests. A node also sends requests to itself when it is
//! one of the replicas.
//!
//! A request is sent as a [`Message::PeerRequest`] with an id, and its response as a
//! [`Message::PeerResponse`] with the same id. Each feature implements `PeerRpc` in its own file to
//! define its request and response types, their validation, the request handler, and the callbacks
//! for a response or a lost request. A new feature needs only that file and one line in the list
//! below.
//!
//! Guarantees: each caller gets exactly one callback, either with the response to its own request
//! or to report that the request was lost.
//!
//! [`Message::PeerRequest`]: super::message::Message::PeerRequest
//! [`Message::PeerResponse`]: super::message::Message::PeerResponse

use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use super::id::NodeId;
use super::machine::Machine;
use super::message::{MessageId, Refusal};
use super::{changes, exchange, scan};

/// The peer request type of one feature, with its validation, handler and response callbacks.
pub(super) trait Inquiry: Sized {
    /// The response type of this request.
    type Answer;
    /// Identifies the component of the sending node that waits for the response.
    type Asker: Clone + Debug;

    /// Returns whether a correct node could have sent this request. The state machines assume that
    /// this check has passed.
    fn is_well_formed(&self) -> bool;

    /// Returns whether a correct node could have sent this response.
    fn is_sound(answer: &Self::Answer) -> bool;

    /// Handles the request on this node, which responds immediately or later. `sender` is the
    /// sending node and its request id.
    fn answer(self, machine: &mut Machine, asker: (NodeId, MessageId));

    /// Delivers the response from `responder` to the waiting caller.
    fn on_answer(
        machine: &mut Machine,
        asker: Self::Asker,
        asked: (NodeId, MessageId),
        answer: Result<Self::Answer, Refusal>,
    );

    /// Notifies the waiting caller that `responder` will not respond.
    fn on_lost(machine: &mut Machine, asker: Self::Asker, asked: (NodeId, MessageId));
}

/// Conversions from one feature's RPC types to the enums that cover all features. Implemented by
/// the macro below.
pub(super) trait Listed: Inquiry {
    /// Wraps the request and its caller in the enums that cover all features.
    fn listed(self, of: Self::Asker) -> (Question, Asker);

    /// Wraps a response in the enum that covers all features.
    fn listed_answer(answer: Result<Self::Answer, Refusal>) -> Answer;
}

macro_rules! inquiries {
    ($($(#[$said:meta])* $name:ident($question:ty) -> $answer:ty,)*) => {
        /// A peer request, with one variant per feature.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum Question {
            $($(#[$said])* $name($question),)*
        }

        /// A response to a peer request. The variants are in the same order as the request
        /// variants.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum Answer {
            $($name(Result<$answer, Refusal>),)*
        }

        /// The local component that waits for a response, with one variant per feature.
        #[derive(Clone, Debug)]
        pub(super) enum Asker {
            $($name(<$question as Inquiry>::Asker),)*
        }

        impl Question {
            /// Returns whether the request satisfies the invariants that the state machines rely
            /// on.
            pub fn is_well_formed(&self) -> bool {
                match self {
                    $(Question::$name(question) => question.is_well_formed(),)*
                }
            }

            /// Builds the response that rejects this request.
            pub(super) fn refuse(&self, refusal: Refusal) -> Answer {
                match self {
                    $(Question::$name(_) => Answer::$name(Err(refusal)),)*
                }
            }

            /// Dispatches the request to its feature's handler.
            pub(super) fn answer(self, machine: &mut Machine, asker: (NodeId, MessageId)) {
                match self {
                    $(Question::$name(question) => question.answer(machine, asker),)*
                }
            }
        }

        impl Answer {
            /// Returns whether the response satisfies the invariants that the state machines rely
            /// on.
            pub fn is_well_formed(&self) -> bool {
                match self {
                    $(Answer::$name(answer) => answer.iter().all(<$question>::is_sound),)*
                }
            }
        }

        impl Asker {
            /// Delivers the response to the caller, or reports the request as lost if the response
            /// is `None` or belongs to another feature.
            pub(super) fn tell(
                self,
                machine: &mut Machine,
                asked: (NodeId, MessageId),
                answer: Option<Answer>,
            ) {
                match (self, answer) {
                    $((Asker::$name(asker), Some(Answer::$name(answer))) => {
                        <$question>::on_answer(machine, asker, asked, answer);
                    })*
                    $((Asker::$name(asker), _) => <$question>::on_lost(machine, asker, asked),)*
                }
            }
        }

        $(impl Listed for $question {
            fn listed(self, of: Self::Asker) -> (Question, Asker) {
                (Question::$name(self), Asker::$name(of))
            }

            fn listed_answer(answer: Result<Self::Answer, Refusal>) -> Answer {
                Answer::$name(answer)
            }
        })*
    };
}

// Append new features at the end: the position in this list is the variant index on the wire. An
// attribute gives the first format version that supports the variant: `#[serde(serialize_with =
// "format::only_since::<6, _, _>")]`.
inquiries! {
    /// Sent between replicas for anti-entropy and other background repair.
    Exchange(exchange::Ask) -> exchange::Answer,
    /// Sent by a scan coordinator to read a key range from a replica.
    Scan(scan::Ask) -> scan::Rows,
    /// Sent by the node that serves a change feed reader, to fetch a table's changed items from a
    /// replica.
    Changes(changes::Question) -> changes::Stretch,
}
