//! Pins the fields that release 0.6 added. Each one follows the bytes of release 0.5. `5.txt` has the
//! new variants, `ReadHistoryEnds` and `HistoryEnds`.

use kinfold_causality::format;

use super::encode;
use crate::groups::tests::samples::messages_with_format_8_flag;

#[test]
fn flags_follow_the_snapshot_messages() {
    let old_encodings = messages_with_format_8_flag(false).map(|message| encode(&message, 7));
    for flag in [false, true] {
        for (message, old_bytes) in messages_with_format_8_flag(flag).iter().zip(&old_encodings) {
            let pinned = [&old_bytes[..], &[flag.into()]].concat();
            assert_eq!(encode(message, 8), pinned);
            assert_eq!(format::decode(&pinned, 8).as_ref(), Ok(message));
        }
    }
}

#[test]
fn only_a_partial_page_requires_format_8() {
    let messages = messages_with_format_8_flag(true);
    assert_eq!(messages.map(|message| format::encode_oldest(&message, 7).0), [7, 8, 7]);
}
