//! `Query` and `Scan`.
//!
//! Guarantees: `Limit` and the page size limit apply before the filter, so a page may be empty even
//! though more items follow.

use std::collections::BTreeSet;

use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::Attributes;
use kinfold_attributes::condition::Condition;
use kinfold_attributes::path::Path;
use kinfold_cluster::access::Action;
use kinfold_node::KeyAccess;

use crate::context::RequestContext;
use crate::cost::ConsumedCapacity;
use crate::error::{self, Result};
use crate::expression::RequestExpressions;
use crate::key_condition::{KeyCondition, KeyPredicate};
use crate::pages::{Page, Paginator, ScanTarget};
use crate::params::{ParamValidator, Params};
use crate::reads::ReadOptions;
use crate::reply::JsonObject;

const SELECT_VALUES: [&str; 4] =
    ["SPECIFIC_ATTRIBUTES", "COUNT", "ALL_ATTRIBUTES", "ALL_PROJECTED_ATTRIBUTES"];
/// Maximum `TotalSegments` of a parallel scan.
const MAX_SEGMENTS: i64 = 1_000_000;

/// The parameters common to `Query`, `Scan` and PartiQL `SELECT`.
#[derive(Debug, Default)]
pub struct ScanParams {
    pub table: String,
    pub index: Option<String>,
    pub select: Option<&'static str>,
    pub limit: Option<u64>,
    pub exclusive_start_key: Option<Attributes>,
    pub filter: Option<Condition>,
    pub read_options: ReadOptions,
    pub capacity: ConsumedCapacity,
}

/// Returns a comma-separated list of the attributes in `paths` that the target's index does not
/// project. Returns `None` if there are none, or if the target is a table.
fn unprojected_attributes<'p>(
    target: &ScanTarget,
    paths: impl IntoIterator<Item = &'p Path>,
) -> Option<String> {
    let index = target.index()?;
    let mut names: Vec<&str> = paths.into_iter().map(|path| &*path.attribute).collect();
    names.retain(|name| !target.table.shape().is_projected(index, name));
    names.sort_unstable();
    names.dedup();
    (!names.is_empty()).then(|| names.join(", "))
}

impl ScanParams {
    /// Reads the parameters that `Query` and `Scan` share, except for the expressions.
    fn from_request(request: &Params<'_>, validator: &mut ParamValidator) -> Result<Self> {
        let (table, index) = (request.table_name()?, request.string("IndexName")?);
        index.iter().for_each(|name| validator.check_name("indexName", name));
        Ok(ScanParams {
            table,
            index,
            select: validator.enum_value(request, "Select", &SELECT_VALUES)?,
            capacity: ConsumedCapacity::from_request(validator, request)?,
            ..ScanParams::default()
        })
    }

    /// Reads the start key, filter and projection, and checks them against `Select`.
    /// `legacy_filter` names the legacy filter parameter.
    fn parse_expressions(
        &mut self,
        request: &Params<'_>,
        expressions: &mut RequestExpressions<'_, '_>,
        legacy_filter: &str,
    ) -> Result<()> {
        self.exclusive_start_key = request.item("ExclusiveStartKey")?;
        self.filter = expressions.condition("FilterExpression", legacy_filter)?;
        self.read_options = ReadOptions {
            projection: expressions.projection()?,
            is_consistent: request.get("ConsistentRead")?.unwrap_or(false),
        };
        match (self.select, &self.read_options.projection) {
            (Some("SPECIFIC_ATTRIBUTES"), None) => Err(error::select_missing_projection()),
            (Some("SPECIFIC_ATTRIBUTES") | None, _) => Ok(()),
            (Some(select), Some(_)) => Err(error::select_with_projection(select)),
            (Some("ALL_PROJECTED_ATTRIBUTES"), _) if self.index.is_none() => {
                Err(error::select_needs_index())
            }
            _ => Ok(()),
        }
    }

    /// Looks up the table or index to read. Fails if the request uses an option that a global index
    /// does not support.
    pub async fn resolve_target(&self, context: &RequestContext<'_>) -> Result<ScanTarget> {
        let table = context.table(&self.table, Action::Read)?;
        let target = ScanTarget::open(context.node, table, self.index.as_deref()).await?;
        match target.global_index() {
            Some(_) if self.read_options.is_consistent => {
                Err(error::consistent_read_on_global_index())
            }
            Some(index) if self.select == Some("ALL_ATTRIBUTES") && index.shows.is_some() => {
                Err(error::select_not_projected(&index.name))
            }
            Some(index) => {
                match unprojected_attributes(&target, self.read_options.projection.iter().flatten())
                {
                    Some(names) => Err(error::attributes_not_projected(&index.name, names)),
                    None => Ok(target),
                }
            }
            None => Ok(target),
        }
    }

    /// Returns the document paths that the filter references.
    fn filter_paths(&self) -> Vec<&Path> {
        self.filter.as_ref().map(Condition::paths).unwrap_or_default()
    }

    /// Returns whether a local index read needs attributes that only the table has.
    fn needs_table_fetch(&self, target: &ScanTarget) -> bool {
        target.index().is_some_and(|index| index.is_local && index.shows.is_some())
            && match &self.read_options.projection {
                Some(paths) => {
                    unprojected_attributes(target, paths.iter().chain(self.filter_paths()))
                        .is_some()
                }
                None => self.select == Some("ALL_ATTRIBUTES"),
            }
    }

    /// Authorizes and reads one page, and records its rate limit usage and consumed capacity.
    /// `key_condition` is `None` for a scan.
    pub async fn read_page(
        &mut self,
        context: &RequestContext<'_>,
        (target, key_condition): (&ScanTarget, Option<&KeyCondition<'_>>),
        mut paginator: Paginator<'_>,
    ) -> Result<Page> {
        let table = &target.table;
        match key_condition.filter(|_| target.global_index().is_none()) {
            Some(condition) => {
                let partition_key = condition.table_partition_key();
                context.authorize_partition_key(Action::Read, table, &partition_key)?;
                context.node.hot_keys.record(table.id, &partition_key, KeyAccess::Read);
            }
            None => context.authorize_table(Action::Read, &table.name)?,
        }
        if let (Some(_), Some(index)) = (key_condition, target.global_index())
            && let Some(names) = unprojected_attributes(target, self.filter_paths())
        {
            return Err(error::filter_not_projected(&index.name, names));
        }
        if let Some(key) = self.exclusive_start_key.take() {
            paginator.seek_after(context.node, &key)?;
        }
        paginator.limit = self.limit.map_or(usize::MAX, |limit| limit as usize);
        paginator.fetch_all_attributes = self.needs_table_fetch(target);
        context.check_rate_limits(table, usage::SINGLE_READ)?;
        let page = paginator.next_page(context).await?;
        context.charge_rate_limits(table, usage::for_page(page.items.len(), page.bytes));
        let is_consistent = self.read_options.is_consistent;
        match target.index() {
            Some(index) if paginator.fetch_all_attributes => {
                let items = page.items.iter();
                self.capacity.record_read_with_fetches(table, index, items, is_consistent);
            }
            index => self.capacity.record_read(table, index, page.bytes, is_consistent),
        }
        Ok(page)
    }

    /// Returns the items of `page` that match the filter expression.
    pub fn filtered_items<'p>(&'p self, page: &'p Page) -> impl Iterator<Item = &'p Attributes> {
        let items = page.items.iter();
        items.filter(|item| self.filter.as_ref().is_none_or(|filter| filter.evaluate(item)))
    }

    fn build_response(&self, page: &Page) -> JsonObject {
        let items: Vec<&Attributes> = self.filtered_items(page).collect();
        let mut reply =
            JsonObject::from_field("Count", items.len()).with("ScannedCount", page.items.len());
        if self.select != Some("COUNT") {
            reply = reply.with_list(
                "Items",
                items.iter().map(|item| self.read_options.project_to_json(item)),
            );
        }
        let last_key = page.last_key.as_ref().filter(|_| page.has_more);
        self.capacity.add_to_response(reply.with_item("LastEvaluatedKey", last_key))
    }
}

pub async fn query(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let mut scan_params = ScanParams::from_request(request, &mut validator)?;
    let limit: Option<i64> = request.get("Limit")?;
    if limit.is_some_and(|limit| limit < 1) {
        validator.add_violation_without_value("Limit", error::below_minimum("value", 1));
    }
    validator.finish()?;
    scan_params.limit = limit.map(i64::unsigned_abs);
    let legacy_params = ["AttributesToGet", "QueryFilter", "ConditionalOperator", "KeyConditions"];
    let expression_params = ["ProjectionExpression", "FilterExpression", "KeyConditionExpression"];
    let mut expressions =
        RequestExpressions::from_request(request, &legacy_params, &expression_params)?;
    let condition = expressions.condition("KeyConditionExpression", "KeyConditions")?;
    let condition = condition.ok_or_else(error::no_key_condition)?;
    scan_params.parse_expressions(request, &mut expressions, "QueryFilter")?;
    expressions.check_all_used()?;
    let predicates =
        condition.conjuncts().into_iter().map(KeyPredicate::parse).collect::<Result<Vec<_>>>()?;
    let mut names = BTreeSet::new();
    if !predicates.iter().all(|(name, _)| names.insert(*name)) {
        return Err(error::duplicate_key_condition());
    }
    let target = scan_params.resolve_target(context).await?;
    let key_condition = KeyCondition::new(predicates, target.keys())?;
    let filter_paths = scan_params.filter_paths();
    if let Some(key) = filter_paths.iter().find(|path| target.keys().contains(&path.attribute)) {
        return Err(error::key_in_filter(&key.attribute));
    }
    let mut paginator = target.query(context.node, &key_condition);
    paginator.reverse = request.get("ScanIndexForward")? == Some(false);
    let page = scan_params.read_page(context, (&target, Some(&key_condition)), paginator).await?;
    Ok(scan_params.build_response(&page))
}

pub async fn scan(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let mut scan_params = ScanParams::from_request(request, &mut validator)?;
    scan_params.limit = validator.integer(request, "Limit", 1..=i64::MAX)?;
    let total_segments = validator.integer(request, "TotalSegments", 1..=MAX_SEGMENTS)?;
    let segment_index = validator.integer(request, "Segment", 0..=MAX_SEGMENTS - 1)?;
    validator.finish()?;
    let segment = match (segment_index, total_segments) {
        (Some(_), None) => return Err(error::no_total_segments()),
        (None, Some(_)) => return Err(error::no_segment()),
        (Some(segment_index), Some(total_segments)) if segment_index >= total_segments => {
            return Err(error::segment_out_of_range(segment_index, total_segments));
        }
        (segment_index, total_segments) => segment_index.zip(total_segments),
    };
    let legacy_params = ["AttributesToGet", "ScanFilter", "ConditionalOperator"];
    let mut expressions = RequestExpressions::from_request(
        request,
        &legacy_params,
        &["ProjectionExpression", "FilterExpression"],
    )?;
    scan_params.parse_expressions(request, &mut expressions, "ScanFilter")?;
    expressions.check_all_used()?;
    let target = scan_params.resolve_target(context).await?;
    let page =
        scan_params.read_page(context, (&target, None), target.scan(context.node, segment)).await?;
    Ok(scan_params.build_response(&page))
}
