//! The dispatch table of supported DynamoDB operations. Any other name causes an
//! `UnknownOperationException`.

use std::pin::Pin;

use crate::context::Context;
use crate::error::Result;
use crate::members::Members;
use crate::reply::Reply;
use crate::tables::{create, describe, expiry, tags, update};
use crate::{batches, partiql, query, reads, streams, transactions, writes};

type Answering<'a> = Pin<Box<dyn Future<Output = Result<Reply>> + Send + 'a>>;

pub struct Operation {
    /// The operation name, as used in `X-Amz-Target` and in metric labels.
    pub name: &'static str,
    pub answer: for<'a> fn(&'a Context<'a>, &'a Members<'a>) -> Answering<'a>,
}

macro_rules! operations {
    ($($name:ident $answer:path,)*) => {&[$(Operation {
        name: stringify!($name),
        answer: |context, request| Box::pin($answer(context, request)),
    }),*]};
}

/// The item and table operations. Lookup is linear, so the most frequent ones come first.
const OF_TABLES: &[Operation] = operations![
    GetItem reads::get_item,
    PutItem writes::put_item,
    UpdateItem writes::update_item,
    Query query::query,
    DeleteItem writes::delete_item,
    Scan query::scan,
    BatchGetItem batches::get,
    BatchWriteItem batches::write,
    TransactGetItems transactions::get_items,
    TransactWriteItems transactions::write_items,
    ExecuteStatement partiql::statement,
    BatchExecuteStatement partiql::batch,
    ExecuteTransaction partiql::transaction,
    CreateTable create::table,
    UpdateTable update::table,
    DeleteTable update::delete,
    DescribeTable describe::table,
    ListTables describe::list,
    DescribeContinuousBackups describe::backups,
    DescribeLimits describe::limits,
    DescribeEndpoints describe::endpoints,
    UpdateTimeToLive expiry::update,
    DescribeTimeToLive expiry::describe,
    TagResource tags::add,
    UntagResource tags::remove,
    ListTagsOfResource tags::list,
];

const OF_STREAMS: &[Operation] = operations![
    GetRecords streams::records,
    GetShardIterator streams::iterator,
    DescribeStream streams::describe,
    ListStreams streams::list,
];

impl Operation {
    /// Returns the operation named by an `X-Amz-Target` header, or `None` if it is not supported.
    pub fn of(target: &str) -> Option<&'static Self> {
        let (all, name) = match target.split_once('.')? {
            ("DynamoDB_20120810", name) => (OF_TABLES, name),
            ("DynamoDBStreams_20120810", name) => (OF_STREAMS, name),
            _ => return None,
        };
        all.iter().find(|operation| operation.name == name)
    }
}
