//! Pins the serialized form of everything that strict tables store or send.
//!
//! `10.txt` holds the bytes of the samples in the previous release's format, one per line. The stored
//! ones have not changed since release 0.3. Postcard encodes variants and fields by position, so
//! reordering either fails this test, while renaming does not. The fuzzer in `tests/fuzz/` starts from
//! the same file.
//!
//! A pinned line never changes. A new variant goes at the end of its enum and of its sample list;
//! the failing test prints the line to add. Fields of the same type hold different values in a
//! sample, so that swapping them changes the bytes.

mod attributes;
mod log;
mod release_0_4;
mod release_0_5;
mod release_0_6;
mod requests;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use data_encoding::HEXLOWER;
use kinfold_causality::format;
use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserializer, Serialize, forward_to_deserialize_any};

pub(crate) use self::log::{entries, member, page, snapshot_cursor};
pub(crate) use self::requests::{item, key, request, responses};
pub(crate) use self::rows::derivation;

/// The samples in one format version.
pub(crate) struct PinnedSamples {
    version: u32,
    /// The name and encoding of each sample.
    encodings: Vec<(String, String)>,
}

impl PinnedSamples {
    /// Adds a sample whose expected encoding is stored as plain text.
    fn add_text(&mut self, name: &str, text: String) {
        self.encodings.push((name.to_owned(), text));
    }

    /// Adds a sample whose expected encoding is stored as hex digits.
    fn add_bytes(&mut self, name: &str, bytes: &[u8]) {
        self.add_text(name, HEXLOWER.encode(bytes));
    }

    /// Adds the encoding of a value, and checks that it decodes to the same value.
    pub(crate) fn add_value<T>(&mut self, name: &str, value: &T)
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug,
    {
        let bytes = encode(value, self.version);
        assert_eq!(format::decode(&bytes, self.version).as_ref(), Ok(value));
        self.add_bytes(name, &bytes);
    }

    /// Adds numbered samples of one type.
    pub(crate) fn add_values<T>(&mut self, name: &str, values: &[T])
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug,
    {
        for (number, value) in values.iter().enumerate() {
            self.add_value(&format!("{name} {number}"), value);
        }
    }

    /// Adds numbered samples of an enum, and checks that every variant has one.
    pub(crate) fn add_variants<T>(&mut self, name: &str, values: &[T])
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug,
    {
        assert_covers_variants(name, values);
        self.add_values(name, values);
    }
}

fn encode<T: Serialize>(value: &T, version: u32) -> Vec<u8> {
    format::encode(value, version).expect("the sample uses nothing newer")
}

fn assert_covers_variants<T: Serialize + DeserializeOwned>(name: &str, values: &[T]) {
    let mut variants: &[&str] = &[];
    drop(T::deserialize(VariantNames(&mut variants)));
    assert!(!variants.is_empty(), "{name} is not an enum");
    // Postcard starts an enum with the index of its variant.
    let covered_variants: BTreeSet<usize> =
        values.iter().map(|value| encode(value, format::NEWEST)[0].into()).collect();
    for (index, variant) in variants.iter().enumerate() {
        assert!(covered_variants.contains(&index), "{name}: no sample of {variant}");
    }
}

/// A deserializer that records the variant names of an enum, and then fails.
struct VariantNames<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for VariantNames<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("there is no input"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = variants;
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

#[test]
fn strict_formats_match_the_previous_release() {
    let version = format::OLDEST_PEER;
    let mut golden_samples = PinnedSamples { version, encodings: Vec::new() };
    attributes::add_samples(&mut golden_samples);
    requests::add_samples(&mut golden_samples);
    log::add_samples(&mut golden_samples);
    rows::add_samples(&mut golden_samples);
    crate::raft::tests::samples::add_samples(&mut golden_samples);
    crate::groups::tests::samples::add_samples(&mut golden_samples);
    release_0_4::add_samples(&mut golden_samples);
    crate::groups::tests::samples::add_format_6_samples(&mut golden_samples);

    let release = format::release_name(version);
    let lines = include_str!("10.txt").lines();
    let mut expected_encodings: BTreeMap<&str, &str> =
        lines.map(|line| line.split_once(": ").expect("a name and its encoding")).collect();
    let mut missing_lines = String::new();
    for (name, encoded) in &golden_samples.encodings {
        match expected_encodings.remove(name.as_str()) {
            Some(expected) => assert_eq!(
                encoded, expected,
                "the encoding of `{name}` changed, so release {release} could not read it. Keep the order \
                 of variants and fields; src/core/causality/format/mod.rs explains how to extend a format"
            ),
            None => missing_lines += &format!("{name}: {encoded}\n"),
        }
    }
    assert!(missing_lines.is_empty(), "add these lines to {version}.txt:\n{missing_lines}");
    assert!(expected_encodings.is_empty(), "samples were removed: {expected_encodings:?}");
}
