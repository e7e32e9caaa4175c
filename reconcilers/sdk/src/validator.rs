//! Validators, which accept or reject each client write to a table.

use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::Item;
use crate::json::parse;

/// A validator for values of any format. Export it with
/// [`export_validator!`](crate::export_validator).
pub trait Validator {
    /// Accepts a write, or rejects it with a message for the client.
    ///
    /// `new` is `None` for a delete. `old` is `None` if there is no item, and always in eventual
    /// tables. For a data type, both are rendered views.
    fn validate(item: &Item, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<(), String>;

    /// Accepts or rejects the TTL of a value that [`validate`](Validator::validate) has accepted.
    /// Expiry does not call the validator, so a rule against deletes must also restrict TTLs.
    fn validate_ttl(item: &Item, new: &[u8], ttl: Duration) -> Result<(), String> {
        let _ = (item, new, ttl);
        Ok(())
    }
}

/// A [`Validator`] for JSON objects, which are parsed as `Self`.
///
/// A write is rejected if the new value does not parse. If the stored value does not parse, every
/// write and delete of that item is rejected. To repair such items, upload a validator with a more
/// permissive type, such as `Option` for fields that existing items may lack.
pub trait JsonValidator: DeserializeOwned {
    /// Describes a valid value, with an example. Used as the prefix of parse errors.
    const EXPECTED: &'static str;

    /// Like [`Validator::validate`], with parsed values.
    fn check(item: &Item, old: Option<Self>, new: Option<Self>) -> Result<(), String>;

    /// Like [`Validator::validate_ttl`], with a parsed value.
    fn check_ttl(item: &Item, new: Self, ttl: Duration) -> Result<(), String> {
        let _ = (item, new, ttl);
        Ok(())
    }
}

fn parse_object<V: JsonValidator>(json: &[u8]) -> Result<V, String> {
    // serde would also accept an array as a struct's fields in order.
    if json.trim_ascii_start().first() != Some(&b'{') {
        return Err(format!("{}: not a JSON object", V::EXPECTED));
    }
    parse(json, V::EXPECTED)
}

impl<V: JsonValidator> Validator for V {
    fn validate(item: &Item, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<(), String> {
        let new = new.map(parse_object).transpose()?;
        let old = old.map(parse_object).transpose();
        let old = old.map_err(|error| {
            format!(
                "the stored value is invalid (to change or delete it, upload a validator with a \
                 more permissive type): {error}"
            )
        })?;
        V::check(item, old, new)
    }

    fn validate_ttl(item: &Item, new: &[u8], ttl: Duration) -> Result<(), String> {
        V::check_ttl(item, parse_object(new)?, ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{check_validator, validate};

    #[derive(serde::Deserialize)]
    struct Increasing {
        n: u32,
    }

    impl JsonValidator for Increasing {
        const EXPECTED: &str = "expected n";

        fn check(_: &Item, old: Option<Self>, new: Option<Self>) -> Result<(), String> {
            let increases = old.map(|old| old.n) < new.map(|new| new.n);
            increases.then_some(()).ok_or_else(|| "n must increase".to_owned())
        }
    }

    crate::export_validator!(Increasing);

    #[test]
    fn malformed_values_cannot_bypass_rule() {
        let (one, two) = (r#"{"n":1}"#, r#"{"n":2}"#);
        assert_eq!(validate::<Increasing>(Some(one), Some(two)), Ok(()));
        for (old, new) in [(two, one), (one, "[2]"), (one, r#"{"n":2,"n":0}"#), ("{}", two)] {
            assert!(validate::<Increasing>(Some(old), Some(new)).is_err(), "{old} to {new}");
        }
        let error = validate::<Increasing>(Some("{}"), None).expect_err("`n` is missing");
        assert!(error.contains("more permissive type"), "{error}");
        check_validator::<Increasing>(&[one, two]);
    }
}
