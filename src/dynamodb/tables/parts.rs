//! Parses the parameters shared by `CreateTable` and `UpdateTable`: keys, indexes, throughput and
//! streams.
//!
//! As on AWS, validation has two phases: first the constraints of each parameter, then consistency
//! between parameters.

use kinfold_attributes::schema::{Index, Key, Keys, Schema, Shape, Stream, Throughput};
use serde_json::{Value, json};

use crate::error::{self, Result};
use crate::members::{Bounds, Members};

/// Maximum number of global secondary indexes per table.
const MAX_GLOBAL: usize = 20;
const MAX_LOCAL: usize = 5;
/// Maximum number of `NonKeyAttributes` in one index projection.
const MAX_SHOWN: i64 = 20;
const MAX_ALL_SHOWN: usize = 100;

/// The elements of a `KeySchema`: attribute name and key type (`HASH` or `RANGE`).
pub type Elements = Vec<(String, &'static str)>;

/// An index definition from a request, not yet validated against the table.
pub struct Sketch {
    pub name: String,
    elements: Elements,
    projection: Option<&'static str>,
    shown: Option<Vec<String>>,
    throughput: Option<Throughput>,
}

/// Parses each object of an optional list parameter with `read`. Validation errors include the
/// object's position.
pub fn each<'j, T>(
    bounds: &mut Bounds,
    request: &Members<'j>,
    member: &str,
    read: impl Fn(&mut Bounds, &Members<'j>) -> Result<T>,
) -> Result<Vec<T>> {
    let all = request.objects(member)?.unwrap_or_default();
    let name = member[..1].to_ascii_lowercase() + &member[1..];
    let one =
        |(one, nth)| bounds.at(format_args!("{name}.{nth}.member"), |bounds| read(bounds, one));
    all.iter().zip(1..).map(one).collect()
}

/// Parses a list whose entries have an `AttributeName` and one enum field.
fn attributes(
    bounds: &mut Bounds,
    request: &Members<'_>,
    [list, member]: [&str; 2],
    words: &[&'static str],
) -> Result<Elements> {
    each(bounds, request, list, |bounds, one| {
        let name = bounds.text(one, "AttributeName", 1..=255)?;
        bounds.require(one, member);
        Ok((name, bounds.word(one, member, words)?.unwrap_or_default()))
    })
}

/// Parses the `AttributeDefinitions` parameter.
pub fn definitions(bounds: &mut Bounds, request: &Members<'_>) -> Result<Vec<Key>> {
    let all =
        attributes(bounds, request, ["AttributeDefinitions", "AttributeType"], &["B", "N", "S"])?;
    let key = |(name, type_name): (String, &str)| Key { name, type_name: type_name.to_owned() };
    Ok(all.into_iter().map(key).collect())
}

/// Parses the required `KeySchema` parameter, which has one or two elements.
pub fn elements(bounds: &mut Bounds, request: &Members<'_>) -> Result<Elements> {
    bounds.require(request, "KeySchema");
    let all = attributes(bounds, request, ["KeySchema", "KeyType"], &["HASH", "RANGE"])?;
    let show = |(name, role): &(String, &str)| {
        format!("KeySchemaElement(attributeName={name}, keyType={role})")
    };
    if request.has("KeySchema") {
        let shown = all.iter().map(show).collect::<Vec<_>>().join(", ");
        bounds.length("keySchema", &format!("[{shown}]"), all.len(), 1..=2);
    }
    Ok(all)
}

/// Resolves key schema elements against the attribute definitions. Requires a `HASH` key,
/// optionally followed by a different `RANGE` key.
pub fn keys(elements: &Elements, defined: &[Key]) -> Result<Keys> {
    let key = |name: &String| {
        let names = || defined.iter().map(|key| &*key.name).collect::<Vec<_>>().join(", ");
        let found = defined.iter().find(|key| key.name == *name).cloned();
        found.ok_or_else(|| error::key_undefined(name, names()))
    };
    let (partition, sort) = match &elements[..] {
        [(first, "HASH")] => (first, None),
        [(first, "HASH"), (second, "RANGE")] if first == second => return Err(error::same_keys()),
        [(first, "HASH"), (second, "RANGE")] => (first, Some(second)),
        [(_, "HASH"), ..] => return Err(error::key_order("second", "RANGE")),
        _ => return Err(error::key_order("first", "HASH")),
    };
    Ok(Keys { partition: key(partition)?, sort: sort.map(key).transpose()? })
}

/// Parses `ProvisionedThroughput`. If `is_on_demand`, zeros are accepted and treated as absent,
/// because `DescribeTable` reports zeros for such tables.
pub fn throughput(
    bounds: &mut Bounds,
    request: &Members<'_>,
    is_on_demand: bool,
) -> Result<Option<Throughput>> {
    let Some(given) = request.object("ProvisionedThroughput")? else {
        return Ok(None);
    };
    let mut units = |member| {
        bounds.at("provisionedThroughput", |bounds| {
            bounds.require(&given, member);
            let units = bounds.number(&given, member, i64::from(!is_on_demand)..=i64::MAX);
            units.map(|units| units.unwrap_or_default() as i64)
        })
    };
    let throughput =
        Throughput { writes: units("WriteCapacityUnits")?, reads: units("ReadCapacityUnits")? };
    Ok(Some(throughput).filter(|it| *it != Throughput::default()))
}

/// Parses `BillingMode`. Returns true for on-demand, false for provisioned, and `None` if it is
/// absent.
pub fn billing(bounds: &mut Bounds, request: &Members<'_>) -> Result<Option<bool>> {
    let mode = bounds.word(request, "BillingMode", &["PROVISIONED", "PAY_PER_REQUEST"])?;
    Ok(mode.map(|mode| mode == "PAY_PER_REQUEST"))
}

impl Sketch {
    pub fn of(bounds: &mut Bounds, index: &Members<'_>) -> Result<Self> {
        let name = bounds.text(index, "IndexName", 0..=i64::MAX)?;
        bounds.name("indexName", &name);
        bounds.require(index, "Projection");
        let projection = index.object("Projection")?.unwrap_or_default();
        let shown: Option<Vec<String>> = projection.get("NonKeyAttributes")?;
        let projection = bounds.at("projection", |bounds| {
            if let Some(shown) = &shown {
                let all = format!("[{}]", shown.join(", "));
                bounds.length("nonKeyAttributes", &all, shown.len(), 1..=MAX_SHOWN);
                shown
                    .iter()
                    .for_each(|it| bounds.length("nonKeyAttributes", it, it.len(), 1..=255));
            }
            bounds.word(&projection, "ProjectionType", &["ALL", "INCLUDE", "KEYS_ONLY"])
        })?;
        Ok(Sketch {
            name,
            elements: elements(bounds, index)?,
            projection,
            shown,
            throughput: throughput(bounds, index, true)?,
        })
    }

    /// Validates the index against the table's keys and limits, and adds it to `schema`.
    pub fn add(self, schema: &mut Schema, defined: &[Key], is_local: bool) -> Result<()> {
        let (Shape { keys: of_table, indexes, .. }, name) = (&mut schema.shape, self.name);
        if is_local && of_table.sort.is_none() {
            return Err(error::local_needs_sort_key());
        }
        let keys = keys(&self.elements, defined)?;
        let shows = match (self.projection, self.shown) {
            (Some("ALL"), None) => None,
            (Some("KEYS_ONLY"), None) => Some(Vec::new()),
            (Some("INCLUDE"), shown @ Some(_)) => shown,
            (of, Some(_)) => return Err(error::bad_projection(of.unwrap_or("null"), "specified")),
            (of, None) => return Err(error::bad_projection(of.unwrap_or("null"), "not specified")),
        };
        match (is_local, schema.throughput, self.throughput) {
            (true, ..) if keys.sort.is_none() => return Err(error::local_lacks_sort_key(name)),
            (true, ..) if keys.partition != of_table.partition => {
                return Err(error::local_elsewhere(name));
            }
            (false, Some(_), None) => return Err(error::no_index_throughput(name)),
            _ if indexes.iter().any(|index| index.name == name) => {
                return Err(error::index_twice(name));
            }
            _ => {}
        }
        indexes.push(Index {
            name,
            keys,
            is_local,
            shows,
            throughput: schema.throughput.and(self.throughput),
        });
        let local = indexes.iter().filter(|index| index.is_local).count();
        let shown = indexes.iter().flat_map(|index| index.shows.iter().flatten()).count();
        let counts = [
            ("LocalSecondaryIndexes", local, MAX_LOCAL),
            ("GlobalSecondaryIndexes", indexes.len() - local, MAX_GLOBAL),
            ("projected attributes in all indexes", shown, MAX_ALL_SHOWN),
        ];
        let over = counts.into_iter().find(|(_, count, most)| count > most);
        over.map_or(Ok(()), |(what, _, most)| Err(error::too_many(what, most)))
    }
}

/// Parses `StreamSpecification`. Returns `None` if it is absent, `Some(None)` to disable the
/// stream, or the view type to enable it.
pub fn stream(bounds: &mut Bounds, request: &Members<'_>) -> Result<Option<Option<&'static str>>> {
    let Some(given) = request.object("StreamSpecification")? else {
        return Ok(None);
    };
    let views = ["OLD_IMAGE", "KEYS_ONLY", "NEW_AND_OLD_IMAGES", "NEW_IMAGE"];
    let view =
        bounds.at("streamSpecification", |bounds| bounds.word(&given, "StreamViewType", &views))?;
    match given.get("StreamEnabled")? {
        Some(true) if !given.has("StreamViewType") => Err(error::stream_lacks_view()),
        Some(true) => Ok(Some(view)),
        _ => Ok(Some(None)),
    }
}

/// Creates a stream that starts at `now_us`. `has_prior_history` is true if the table already had
/// change history enabled.
pub fn new_stream(view: &str, now_us: u64, is_late: bool) -> Stream {
    Stream { view: view.to_owned(), begun_us: now_us, is_on: true, is_late }
}

/// Stores settings that have no effect in kinfold, so that tools such as Terraform read back the
/// values they set. Returns false if the request has none.
pub fn note_shown(schema: &mut Schema, request: &Members<'_>) -> Result<bool> {
    let mut bounds = Bounds::default();
    let class = bounds.word(request, "TableClass", &["STANDARD", "STANDARD_INFREQUENT_ACCESS"])?;
    bounds.done()?;
    let encryption = match request.object("SSESpecification")? {
        Some(given) if given.get("Enabled")? == Some(true) => {
            let key = given.text("KMSMasterKeyId")?.filter(|key| key.len() <= 2_048);
            let key = key.unwrap_or("arn:aws:kms:us-east-1:000000000000:alias/aws/dynamodb".into());
            Some(json!({"Status": "ENABLED", "SSEType": "KMS", "KMSMasterKeyArn": key}))
        }
        given => given.map(|_| Value::Null),
    };
    let mut units = Vec::new();
    for (member, names) in [
        ("OnDemandThroughput", ["MaxReadRequestUnits", "MaxWriteRequestUnits"]),
        ("WarmThroughput", ["ReadUnitsPerSecond", "WriteUnitsPerSecond"]),
    ] {
        let Some(given) = request.object(member)? else {
            continue;
        };
        let mut shown = json!({"Status": "ACTIVE"});
        for name in names {
            given.get::<i64>(name)?.into_iter().for_each(|units| shown[name] = json!(units));
        }
        units.push((member, Some(shown)));
    }
    let class = class.map(|class| json!({ "TableClass": class }));
    let all =
        [("TableClassSummary", class), ("SSEDescription", encryption)].into_iter().chain(units);
    let given: Vec<_> = all.filter_map(|(name, shown)| Some((name, shown?))).collect();
    schema.shown.extend(given.iter().map(|(name, shown)| ((*name).to_owned(), shown.to_string())));
    schema.shown.retain(|_, json| json != "null");
    Ok(!given.is_empty())
}
