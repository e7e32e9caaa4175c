//! Pins the fields that release 0.6 added. Each one ends its message. `10.txt` has the
//! new variants, `ReadHistoryEnds` and `HistoryEnds`.

use kinfold_causality::format;

use super::encode;
use crate::groups::tests::samples::messages_with_format_8_flag;

#[test]
fn flags_follow_the_snapshot_messages() {
    for flag in [false, true] {
        for message in messages_with_format_8_flag(flag) {
            let bytes = encode(&message, format::OLDEST_PEER);
            assert_eq!(bytes.last(), Some(&flag.into()));
            assert_eq!(format::decode(&bytes, format::OLDEST_PEER), Ok(message));
        }
    }
}
