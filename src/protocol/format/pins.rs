//! Golden tests that compare all encodings with the bytes that earlier releases produced.
//!
//! Release 0.1 wrote `pinned/3.txt`, and each later file comes from the release that introduced its
//! version. Each line has a sample in hex, or an id or hash that all nodes must compute
//! identically.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use bytes::{Bytes, BytesMut};

use super::frame::{self, FrameError};
use super::token;
use super::{FIRST, NEWEST, record, row, samples};
use crate::catalog::{Catalog, Digest, TableDefinition};
use crate::context::Context;
use crate::dot::Epoch;
use crate::id::{ItemKey, NodeId, Position, TableId};
use crate::replica::{Draft, Minting, Row, plan_fold, plan_write};

/// Environment variable that regenerates the newest golden file. Use it only for an unreleased
/// format version.
const PIN: &str = "KINFOLD_PIN";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("text grows");
        text
    })
}

fn bytes(hex: &str) -> Vec<u8> {
    let pairs = hex.as_bytes().chunks(2);
    pairs
        .map(|pair| std::str::from_utf8(pair).expect("ASCII"))
        .map(|pair| u8::from_str_radix(pair, 16).expect("hex"))
        .collect()
}

fn key() -> ItemKey {
    ItemKey::new(TableId::of("carts", 1), b"alice\0", Some(b"\xff"))
}

fn rows() -> Vec<(&'static str, Row)> {
    let minting = |node: &str, now_us| Minting {
        node: NodeId::of(node),
        incarnation: 77,
        now_us,
        fresh_epoch: Epoch(0xfeed_beef),
    };
    let draft = |client: Context, value: Option<&'static [u8]>, content_type: &str| Draft {
        client,
        value: value.map(Bytes::from_static),
        content_type: content_type.into(),
        once: None,
        ends_us: None,
        now_us: 0,
        #[cfg(feature = "next-release")]
        next_release: None,
    };
    let plain = draft(Context::new(), Some(b"value"), "text/plain");
    let (one, written) = plan_write(Row::default(), &plain, &minting("a", 1_000));
    let seen = written.delta.context().clone();
    let (deleted, _) = plan_write(one.clone(), &draft(seen, None, ""), &minting("a", 2_000));
    let (other, _) = plan_write(Row::default(), &plain, &minting("b", 3_000));
    let mut siblings = deleted.clone();
    siblings.set.sync(&other.set);
    let made = Some(Bytes::from_static(b"made"));
    let (folded, _) =
        plan_fold(siblings.clone(), (made, "a/b".into()), None, &minting("a", 4_000), 20);
    vec![
        ("empty", Row::default()),
        ("written", one),
        ("deleted", deleted),
        ("siblings", siblings),
        ("folded", folded),
    ]
}

fn expiring() -> Row {
    Row { set: samples::expiring(), minted: None }
}

/// Returns the name and encoding of every sample in this format version.
fn lines(version: u32) -> Vec<(String, String)> {
    let mut lines = Vec::new();
    let mut messages: Vec<_> = (0..).zip(samples::one_of_each()).collect();
    if version >= 5 {
        // Numbered separately, so that either list can grow.
        messages.extend((500..).zip(samples::release_0_3::messages()));
    }
    for (index, message) in &messages {
        let mut frame = BytesMut::new();
        match frame::encode(message, version, &mut frame) {
            Ok(()) => {}
            Err(FrameError::TooNew(_)) => continue,
            Err(error) => panic!("{error}"),
        }
        let text = format!("{message:?}");
        let name = text.split([' ', '(']).next().unwrap_or_default();
        lines.push((format!("frame {index} {name}"), hex(&frame)));
    }
    let persisted = samples::persisted();
    let mut record = vec![u8::try_from(version).expect("small")];
    record.extend(super::encode(&persisted, version).expect("nothing in it is new"));
    lines.push(("record".into(), hex(&record)));
    if version > FIRST {
        let digests = persisted.catalog.part_digests();
        lines.push(("parts".into(), format!("{digests:x?}")));
        let keys = super::encode(&samples::keys(), version).expect("they are known");
        lines.push(("keys".into(), hex(&keys)));
        let row = expiring();
        let mut bytes = Vec::new();
        row::encode(&key(), &row, row.set.hash(), &mut bytes);
        lines.push(("row expiring".into(), hex(&bytes)));
        return lines;
    }
    let key = key();
    lines.push(("key".into(), hex(key.as_bytes())));
    for (name, row) in rows() {
        let mut bytes = Vec::new();
        row::encode(&key, &row, row.set.hash(), &mut bytes);
        lines.push((format!("row {name}"), hex(&bytes)));
        lines.push((format!("state {name}"), row.set.hash().to_string()));
        let token = token::of_read(&key, row.set.context());
        lines.push((format!("token {name}"), token));
    }
    let tables = persisted.catalog.tables();
    let tables: BTreeMap<String, TableDefinition> =
        tables.map(|(name, definition)| (name.to_string(), definition.clone())).collect();
    let file = record::write_config_tables(&tables);
    lines.push(("config-tables".into(), hex(&file)));
    for (name, definition) in &tables {
        let value = super::encode(&Some(super::definition::Definition3::from(definition)), FIRST);
        let order = Digest::of(&value.expect("nothing in it is new"));
        lines.push((format!("order {name}"), order.to_string()));
    }
    let digest = persisted.catalog.digest();
    lines.push(("catalog".into(), format!("{digest:016x}")));
    let digest = persisted.layouts[0].digest();
    lines.push(("layout".into(), format!("{digest:032x}")));
    lines.push(("node".into(), NodeId::of("a").to_string()));
    let position = Position::of("carts", b"alice");
    lines.push(("position".into(), position.to_string()));
    lines
}

/// Returns the first two words of a sample's name, which identify it. The message name that follows
/// is informational and may change.
fn place(name: &str) -> String {
    let words: Vec<&str> = name.split(' ').take(2).collect();
    words.join(" ")
}

fn pinned(version: u32) -> BTreeMap<String, String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("format/pinned");
    let path = folder.join(format!("{version}.txt"));
    if version == NEWEST && std::env::var_os(PIN).is_some() {
        let lines = lines(version).into_iter();
        let text: String = lines.map(|(name, said)| format!("{name}: {said}\n")).collect();
        std::fs::write(&path, text).expect("the file can be written");
    }
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| {
        panic!("format version {version} has no pinned bytes ({error}); {PIN}=1 writes them")
    });
    let line = |line: &str| {
        let (name, said) = line.split_once(": ").expect("a name and its bytes");
        (place(name), said.to_owned())
    };
    text.lines().map(line).collect()
}

/// Returns the format versions that have a golden file. The `next-release` feature adds none.
fn versions() -> std::ops::RangeInclusive<u32> {
    FIRST..=if cfg!(feature = "next-release") { NEWEST - 1 } else { NEWEST }
}

#[test]
fn no_layout_changes_unannounced() {
    for version in versions() {
        let pinned = pinned(version);
        let lines = lines(version);
        for (name, said) in &lines {
            assert_eq!(
                Some(said),
                pinned.get(&place(name)),
                "{name} is laid out otherwise than format version {version} has it, and no node of \
                 that release could read it. Give the change a version of its own: raise \
                 format::NEWEST and mark what is new with `since` (src/causality/format/mod.rs says how). Only \
                 while no release has version {version}: {PIN}=1 cargo test -p kinfold-protocol format"
            );
        }
        assert_eq!(lines.len(), pinned.len(), "a sample of version {version} is gone");
    }
}

#[test]
fn what_older_releases_wrote_is_read() {
    for version in versions() {
        for (name, said) in pinned(version) {
            let (kind, of) = name.split_once(' ').unwrap_or((&name, ""));
            match kind {
                "frame" => {
                    let message = frame::decode_one(&bytes(&said), version);
                    let message = message.expect("it is read").expect("it is whole");
                    let mut again = BytesMut::new();
                    frame::encode(&message, version, &mut again).expect("it was said before");
                    assert_eq!(hex(&again), said, "{name}");
                }
                "record" => {
                    let read = record::read_membership(&bytes(&said)).expect("it is read");
                    let again = super::encode(&read, version).expect("it was said before");
                    assert_eq!(hex(&again), said[2..], "{name} of version {version}");
                    let wanted = samples::persisted();
                    assert!(read.catalog.tables().eq(wanted.catalog.tables()));
                    assert_eq!((read.members, read.layouts), (wanted.members, wanted.layouts));
                }
                "keys" => {
                    let read: Catalog = super::decode(&bytes(&said), version).expect("it is read");
                    assert_eq!(read, samples::keys());
                }
                "row" => {
                    let read = row::decode(&key(), &bytes(&said)).expect("it is read");
                    let all = rows().into_iter().chain([("expiring", expiring())]);
                    let known = all.into_iter().find(|(name, _)| *name == of);
                    assert_eq!(Some(read), known.map(|(_, row)| row), "{name}");
                }
                "token" => {
                    let read = token::decode(&key(), &said).expect("it is taken");
                    assert_eq!(token::of_read(&key(), &read), said, "{name}");
                }
                "config-tables" => {
                    let read = record::read_config_tables(&bytes(&said)).expect("it is read");
                    assert_eq!(hex(&record::write_config_tables(&read)), said);
                }
                _ => {}
            }
        }
    }
}
