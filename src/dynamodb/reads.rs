//! Point reads: `GetItem`, and the individual keys of a batch or transaction.
//!
//! Guarantees: every read is linearizable. `ConsistentRead` only affects the reported consumed
//! capacity.

use kinfold_api::access::shares::usage;
use kinfold_attributes::path::{Path, project};
use kinfold_attributes::{Attributes, json, size_of_item};
use kinfold_protocol::access::Action;
use kinfold_protocol::strict::request::{Ask, Item, Response};

use crate::context::{Context, refused};
use crate::cost::Bill;
use crate::error::{self, Result};
use crate::expression::Expressions;
use crate::keys::Place;
use crate::members::{Bounds, Members};
use crate::reply::Reply;

/// The projection and `ConsistentRead` setting of a read.
#[derive(Clone, Debug, Default)]
pub struct Showing {
    pub projection: Option<Vec<Path>>,
    pub is_strong: bool,
}

impl Showing {
    pub fn of(request: &Members<'_>) -> Result<Self> {
        let mut expressions =
            Expressions::of(request, &["AttributesToGet"], &["ProjectionExpression"])?;
        let projection = expressions.projection()?;
        expressions.done()?;
        Ok(Showing { projection, is_strong: request.get("ConsistentRead")?.unwrap_or(false) })
    }

    /// Returns the projected JSON of an item, or `None` if it was not found. Records the read's
    /// rate limit usage and consumed capacity.
    pub fn show(
        &self,
        context: &Context<'_>,
        bill: &mut Bill,
        place: &Place,
        found: Option<&Item>,
    ) -> Result<Option<String>> {
        let stored = found.map(|item| &item.value[..]);
        context.charge(&place.table, usage::of_page(1, stored.map_or(0, <[u8]>::len)));
        if self.projection.is_none() && !bill.is_wanted() {
            let json = stored.map(str::from_utf8).transpose().map_err(error::internal)?;
            return Ok(json.map(str::to_owned));
        }
        let item = found.map(attributes).transpose()?;
        bill.read(&place.table, None, item.as_ref().map_or(0, size_of_item), self.is_strong);
        Ok(item.map(|item| self.projected(&item)))
    }

    /// Applies the projection to `item` and serializes the result.
    pub fn projected(&self, item: &Attributes) -> String {
        match &self.projection {
            Some(paths) => json::write_item(&project(item, paths)),
            None => json::write_item(item),
        }
    }
}

/// Decodes the attributes of a stored item.
pub fn attributes(item: &Item) -> Result<Attributes> {
    let unreadable = |why| error::internal(format_args!("a stored item cannot be read: {why:?}"));
    json::read_item(&item.value).map_err(unreadable)
}

/// Extracts the item from a read response. Returns `None` if the item does not exist.
pub fn found(response: Response) -> Result<Option<Item>> {
    match response {
        Response::Item(item) => Ok(item),
        other => Err(refused(other)),
    }
}

impl Context<'_> {
    /// Locates an item and checks the caller's read permission and rate limits.
    pub fn readable(&self, table: &str, key: &Attributes) -> Result<Place> {
        let table = self.table(table, Action::Read)?;
        let place = Place::of_key(self.node, &table, key)?;
        self.may_at(Action::Read, &table, &place.partition_key)?;
        self.admit(&table, usage::READ)?;
        Ok(place)
    }

    pub async fn get(&self, place: &Place) -> Result<Option<Item>> {
        found(self.node.strict(place.ask(Ask::Get)).await)
    }
}

pub async fn get_item(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let table = request.table()?;
    let mut bounds = Bounds::default();
    bounds.require(request, "Key");
    let mut bill = Bill::of(&mut bounds, request)?;
    bounds.done()?;
    let key = request.item("Key")?.unwrap_or_default();
    let showing = Showing::of(request)?;
    let place = context.readable(&table, &key)?;
    let found = context.get(&place).await?;
    let shown = showing.show(context, &mut bill, &place, found.as_ref())?;
    Ok(bill.add_to(Reply::default().with_json("Item", shown)))
}
