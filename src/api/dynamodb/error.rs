//! DynamoDB error types and messages. Each message is defined once, in the `errors!` table here or
//! in that of the expression parser.
//!
//! Applications and their tests match on AWS's messages, so these are reproduced exactly, including
//! double spaces. Messages that are specific to kinfold suggest a remedy.

use std::fmt::Display;

use hyper::StatusCode;
use kinfold_api::problem::{Problem, bounded_message};
use kinfold_attributes::AttributeError;
use kinfold_attributes::expression::ExpressionError;
use kinfold_strict::request::Rejection;

use crate::reply::JsonObject;

pub type Result<T> = std::result::Result<T, Error>;

/// The DynamoDB exception types.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    Validation,
    /// A validation error that depends on the table schema or the stored item. In a transaction it
    /// becomes a cancellation reason.
    ItemValidation,
    Serialization,
    UnknownOperation,
    MissingToken,
    IncompleteSignature,
    InvalidSignature,
    UnrecognizedClient,
    AccessDenied,
    MalformedHttp,
    RequestTimeout,
    TooLarge,
    NotFound,
    /// A missing table in a backup operation.
    TableNotFound,
    InUse,
    LimitExceeded,
    ConditionFailed,
    DuplicateItem,
    TransactionCanceled,
    TransactionConflict,
    TokenMismatch,
    ExpiredIterator,
    TrimmedData,
    Throttling,
    Internal,
    /// The node cannot serve requests at present, and did not execute this one.
    Unavailable,
}

/// What an error's message says about the outcome of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StatedOutcome {
    /// No quorum responded, and nothing was changed.
    NoQuorum,
    /// This or an earlier attempt was applied, or may have been.
    MayHaveApplied,
}

#[derive(Debug)]
pub struct Error {
    pub kind: ErrorKind,
    pub message: String,
    pub stated_outcome: Option<StatedOutcome>,
    /// Additional fields of the JSON error body.
    pub extra_fields: JsonObject,
}

impl ErrorKind {
    /// Returns the exception name that SDKs use to identify the error.
    pub fn exception_name(self) -> &'static str {
        match self {
            ErrorKind::Validation | ErrorKind::ItemValidation => "ValidationException",
            ErrorKind::Serialization => "SerializationException",
            ErrorKind::UnknownOperation => "UnknownOperationException",
            ErrorKind::MissingToken => "MissingAuthenticationTokenException",
            ErrorKind::IncompleteSignature => "IncompleteSignatureException",
            ErrorKind::InvalidSignature => "InvalidSignatureException",
            ErrorKind::UnrecognizedClient => "UnrecognizedClientException",
            ErrorKind::AccessDenied => "AccessDeniedException",
            ErrorKind::MalformedHttp => "MalformedHttpRequestException",
            ErrorKind::RequestTimeout => "RequestTimeoutException",
            ErrorKind::TooLarge => "RequestEntityTooLargeException",
            ErrorKind::NotFound => "ResourceNotFoundException",
            ErrorKind::TableNotFound => "TableNotFoundException",
            ErrorKind::InUse => "ResourceInUseException",
            ErrorKind::LimitExceeded => "LimitExceededException",
            ErrorKind::ConditionFailed => "ConditionalCheckFailedException",
            ErrorKind::DuplicateItem => "DuplicateItemException",
            ErrorKind::TransactionCanceled => "TransactionCanceledException",
            ErrorKind::TransactionConflict => "TransactionConflictException",
            ErrorKind::TokenMismatch => "IdempotentParameterMismatchException",
            ErrorKind::ExpiredIterator => "ExpiredIteratorException",
            ErrorKind::TrimmedData => "TrimmedDataAccessException",
            ErrorKind::Throttling => "ThrottlingException",
            ErrorKind::Internal => "InternalServerError",
            ErrorKind::Unavailable => "ServiceUnavailable",
        }
    }

    /// Returns whether this is an authentication or authorization error.
    pub fn is_auth_error(self) -> bool {
        use ErrorKind::*;
        matches!(
            self,
            MissingToken
                | IncompleteSignature
                | InvalidSignature
                | UnrecognizedClient
                | AccessDenied
        )
    }

    fn namespace(self) -> &'static str {
        match self {
            ErrorKind::Validation | ErrorKind::ItemValidation => "com.amazon.coral.validate",
            ErrorKind::Serialization | ErrorKind::UnknownOperation => "com.amazon.coral.service",
            _ if self.is_auth_error() => "com.amazon.coral.service",
            _ => "com.amazonaws.dynamodb.v20120810",
        }
    }

    pub fn status(self) -> StatusCode {
        match self {
            ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    /// Returns the error code reported for a single action of a transaction or PartiQL batch.
    pub fn reason_code(self) -> &'static str {
        match self {
            ErrorKind::Validation | ErrorKind::ItemValidation | ErrorKind::Serialization => {
                "ValidationError"
            }
            ErrorKind::Throttling => "ThrottlingError",
            other => other.exception_name().trim_end_matches("Exception"),
        }
    }
}

impl Error {
    /// Converts the error into its JSON response body.
    pub fn into_body(self) -> JsonObject {
        let message_field = match self.kind {
            ErrorKind::TransactionCanceled | ErrorKind::Serialization => "Message",
            _ => "message",
        };
        let name = format!("{}#{}", self.kind.namespace(), self.kind.exception_name());
        self.extra_fields.with("__type", name).with(message_field, self.message)
    }

    /// Turns a server error into 503, for a request that was rejected before it was executed.
    pub fn before_execution(self) -> Self {
        match self.kind {
            ErrorKind::Internal => Error { kind: ErrorKind::Unavailable, ..self },
            _ => self,
        }
    }

    /// Adds a field with an already serialized JSON value to the error body.
    pub fn with_json_field(self, name: &str, json: Option<&str>) -> Self {
        let extra_fields = self.extra_fields.with_json(name, json);
        Error { extra_fields, ..self }
    }
}

/// Generates one error constructor per macro input line. A line gives the function name,
/// parameters, error kind, message format and optionally the [`StatedOutcome`].
macro_rules! errors {
    ($($name:ident($($part:ident),*) $kind:ident $text:literal $($outcome:ident)?;)*) => {$(
        pub fn $name($($part: impl Display),*) -> Error {
            let message = bounded_message(format_args!($text $(, $part = $part)*));
            let stated_outcome = [$(StatedOutcome::$outcome)?].first().copied();
            Error { kind: ErrorKind::$kind, message, stated_outcome, extra_fields: JsonObject::default() }
        }
    )*};
}

errors! {
    // HTTP and authentication errors.
    malformed(why) Serialization "{why}";
    unknown_operation(target) UnknownOperation "kinfold does not have the operation '{target}'";
    body_too_large() TooLarge "The request is larger than 16 MB";
    unsupported_encoding(name) MalformedHttp "kinfold does not support Content-Encoding '{name}' here; compress the body once, with gzip or deflate";
    corrupt_body(encoding, why) MalformedHttp "The request body cannot be decompressed with Content-Encoding {encoding}: {why}";
    request_timeout(why) RequestTimeout "{why}";
    unknown_path() UnknownOperation "kinfold serves the DynamoDB API at the path /; remove the path from the endpoint URL";
    unsupported_algorithm(name) IncompleteSignature "Unsupported AWS 'algorithm': '{name}'. Sign the request with AWS4-HMAC-SHA256.";
    signed_twice() InvalidSignature "Found both 'X-Amz-Algorithm' as a query-string param and 'Authorization' as HTTP header.";
    unsigned() MissingToken "Request is missing Authentication Token";
    signature_missing_part(part) IncompleteSignature "Authorization header requires '{part}' parameter.";
    signature_expired(signed, now) InvalidSignature "Signature expired: {signed} is more than 15 min. away from {now}";
    host_unsigned() InvalidSignature "'Host' must be a 'SignedHeader' in the AWS Authorization.";
    wrong_scope(wanted) InvalidSignature "Credential should be scoped to {wanted}.";
    unknown_key() UnrecognizedClient "The security token included in the request is invalid.";
    wrong_signature() InvalidSignature "The request signature we calculated does not match the signature you provided. Check your AWS Secret Access Key and signing method.";
    denied(why) AccessDenied "{why}";
    throttled(why) Throttling "{why}";
    internal(why) Internal "{why}";
    node_not_ready(why) Unavailable "this node is not ready: {why}";

    // Request parameter errors.
    validation_errors(count, errors, all) Validation "{count} validation {errors} detected: {all}";
    constraint_violation(value, place, constraint) Validation "Value {value}at '{place}' failed to satisfy constraint: {constraint}";
    is_null() Validation "Member must not be null";
    not_in_enum(words) Validation "Member must satisfy enum value set: [{words}]";
    below_minimum(what, least) Validation "Member must have {what} greater than or equal to {least}";
    above_maximum(what, most) Validation "Member must have {what} less than or equal to {most}";
    invalid_name_characters() Validation "Member must satisfy regular expression pattern: [a-zA-Z0-9_.-]+";
    map_value_constraint(most, least) Validation "Map value must satisfy constraint: [{most}, {least}]";
    required(member) Validation "The parameter '{member}' is required but was not present in the request";
    unsupported_param(member, remedy) Validation "kinfold does not support {member}; {remedy}";
    request_too_complex() Validation "The request has too many parameters, or repeats large placeholders too often; split it into smaller requests";
    invalid(why) Validation "One or more parameter values were invalid: {why}";

    // Attribute value errors.
    no_type() Validation "Supplied AttributeValue is empty, must contain exactly one of the supported datatypes";
    several_types() Validation "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the supported datatypes";
    null_is_false() Validation "One or more parameter values were invalid: Null attribute value types must have the value of true";
    empty_set(of) Validation "One or more parameter values were invalid: An {of} set  may not be empty";
    empty_binary_set() Validation "One or more parameter values were invalid: Binary sets should not be empty";
    duplicates(members) Validation "One or more parameter values were invalid: Input collection [{members}] contains duplicates.";
    invalid_number(text) Validation "The parameter cannot be converted to a numeric value: {text}";
    too_many_digits() Validation "Attempting to store more than 38 significant digits in a Number";
    overflow() Validation "Number overflow. Attempting to store a number with magnitude larger than supported range";
    underflow() Validation "Number underflow. Attempting to store a number with magnitude smaller than supported range";
    too_deep() Validation "Nesting Levels have exceeded supported limits";
    bad_name() Validation "One or more parameter values were invalid: Empty attribute name, or one of more than 65535 bytes";
    item_too_large() Validation "Item size has exceeded the maximum allowed size";

    // Expression errors. `member` is the request parameter that contains the expression.
    mixed_legacy_and_expressions(legacy, modern) Validation "Can not use both expression and non-expression parameters in the same request: Non-expression parameters: {{{legacy}}} Expression parameters: {{{modern}}}";
    names_without_expression() Validation "ExpressionAttributeNames can only be specified when using expressions";
    values_without_expression(members, are) Validation "ExpressionAttributeValues can only be specified when using expressions: {members} {are} null";
    no_placeholders(member) Validation "{member} must not be empty";
    bad_placeholder(member, key) Validation "{member} contains invalid key: Syntax error; key: \"{key}\"";
    empty_name(key) Validation "ExpressionAttributeNames contains invalid value: Empty attribute name for key {key}";
    bad_value(why, key) Validation "ExpressionAttributeValues contains invalid value: {why} for key {key}";
    unused_placeholders(member, keys) Validation "Value provided in {member} unused in expressions: keys: {{{keys}}}";
    invalid_expression(member, why) Validation "Invalid {member}: {why}";
    unparsable(why) Validation "{why}";
    empty_expression() Validation "The expression can not be empty;";
    expression_too_long(bytes) Validation "Expression size has exceeded the maximum allowed size; expression size: {bytes}";
    substitutions_too_long() Validation "The combined length of all substitution variables has exceeded 2 MB";
    argument_count(operator) Validation "One or more parameter values were invalid: Invalid number of argument(s) for the {operator} ComparisonOperator";
    argument_type(operator, actual) Validation "One or more parameter values were invalid: ComparisonOperator {operator} is not valid for {actual} AttributeValue type";
    argument_types_differ() Validation "One or more parameter values were invalid: AttributeValues inside AttributeValueList must be of same type";
    operator_without_conditions() Validation "ConditionalOperator cannot be used without Filter or Expected";
    operator_with_one_condition() Validation "ConditionalOperator can only be used when Filter or Expected has two or more elements";
    expected_mixed(attribute) Validation "One or more parameter values were invalid: Value or Exists cannot be used with ComparisonOperator and AttributeValueList for Attribute: {attribute}";
    expected_value(must, exists, attribute) Validation "One or more parameter values were invalid: Value {must} when Exists is {exists} for Attribute: {attribute}";
    action_missing_value() Validation "One or more parameter values were invalid: Only DELETE action is allowed when no attribute value is specified";
    action_type(action, actual) Validation "One or more parameter values were invalid: {action} action with value is not supported for the type {actual}";
    duplicate_attribute(name) Validation "One or more parameter values were invalid: Duplicate value in attribute name: {name}";

    // Item operation errors.
    bad_return_values() Validation "ReturnValues can only be ALL_OLD or NONE";
    no_table() NotFound "Requested resource not found";
    table_unavailable(why) NotFound "Requested resource not found: {why}";
    key_mismatch() ItemValidation "The provided key element does not match the schema";
    key_missing(name) ItemValidation "One or more parameter values were invalid: Missing the key {name} in the item";
    key_type(name, expected, actual) ItemValidation "One or more parameter values were invalid: Type mismatch for key {name} expected: {expected} actual: {actual}";
    key_empty(of, name) Validation "One or more parameter values are not valid. The AttributeValue for a key attribute cannot contain an empty {of} value. Key: {name}";
    partition_key_too_long() Validation "One or more parameter values were invalid: Size of hashkey has exceeded the maximum size limit of2048 bytes";
    sort_key_too_long() Validation "One or more parameter values were invalid: Aggregated size of all range keys has exceeded the size limit of 1024 bytes";
    key_updated(name) Validation "One or more parameter values were invalid: Cannot update attribute {name}. This attribute is part of the key";
    index_key_type(name, expected, actual, index) ItemValidation "One or more parameter values were invalid: Type mismatch for Index Key {name} Expected: {expected} Actual: {actual} IndexName: {index}";
    index_key_empty(of, index, name) Validation "One or more parameter values are not valid. A value specified for a secondary index key is not supported. The AttributeValue for a key attribute cannot contain an empty {of} value. IndexName: {index}, IndexKey: {name}";
    index_key_too_long(name, bytes, most, index) Validation "One or more parameter values were invalid: Size limit exceeded for Index Key {name} Actual Size: {bytes} bytes Max Size: {most} bytes IndexName: {index}";
    condition_failed() ConditionFailed "The conditional request failed";
    grew_too_large() ItemValidation "Item size to update has exceeded the maximum allowed size";
    missing_operand() ItemValidation "The provided expression refers to an attribute that does not exist in the item";
    wrong_operand() ItemValidation "An operand in the update expression has an incorrect data type";
    invalid_update_path() ItemValidation "The document path provided in the update expression is invalid for update";
    value_rejected(reason) ItemValidation "The write failed validation: {reason}";
    batch_write_rejected(why) Validation "One write of the batch was rejected, and the others may have been applied. {why}";
    redacted_write_error() ItemValidation "The write is not valid for the stored item, and nothing was changed; the reason is shown only to an access key with read permission";
    conflict() TransactionConflict "Transaction is ongoing for the item";
    no_quorum() Internal "No majority of the item's nodes answered in time, and nothing was changed; try again" NoQuorum;
    outcome_unknown() Internal "No majority of the item's nodes answered in time; the write may still be carried out, so read the item before you write again" MayHaveApplied;
    stalled(cause) Internal "The write did not complete, because {cause}; it may still be applied, so read the item before you write again" MayHaveApplied;
    response_lost() Internal "The write was carried out, but its first answer was lost, and what it returns was too long to be kept; do not send it anew" MayHaveApplied;

    // Batch and transaction errors.
    no_request_items(operation) Validation "The requestItems parameter is required for {operation}";
    too_many_items(operation) Validation "Too many items requested for the {operation} call";
    duplicate_keys() Validation "Provided list of item keys contains duplicates";
    exactly_one_action(actions) Validation "Each request must contain exactly one of {actions}";
    duplicate_transaction_item() Validation "Transaction request cannot include multiple operations on one item";
    transaction_too_large() Validation "Transaction request cannot be larger than 4 MB";
    canceled(codes) TransactionCanceled "Transaction cancelled, please refer cancellation reasons for specific reasons [{codes}]";
    token_mismatch() TokenMismatch "Request parameters do not match the earlier request with the same ClientRequestToken";

    // `Query` and `Scan` errors.
    no_key_condition() Validation "Either the KeyConditions or KeyConditionExpression parameter must be specified in the request.";
    key_operator(operator) Validation "Invalid operator used in KeyConditionExpression: {operator}";
    duplicate_key_condition() Validation "KeyConditionExpressions must only contain one condition per key";
    key_condition_missing(name) Validation "Query condition missed key schema element: {name}";
    key_condition_unsupported() Validation "Query key condition not supported";
    key_needs_equality(key_type, name) Validation "Query key condition not supported: the {key_type} key attribute {name} must have an equality condition";
    key_condition_type() Validation "One or more parameter values were invalid: Condition parameter type does not match schema type";
    key_in_filter(name) Validation "Filter Expression can only contain non-primary key attributes: Primary key attribute: {name}";
    no_index(name) Validation "The table does not have the specified index: {name}";
    index_backfilling(name) Validation "Cannot read from backfilling global secondary index: {name}";
    consistent_read_on_global_index() Validation "Consistent reads are not supported on global secondary indexes";
    select_with_projection(select) Validation "Cannot specify the AttributesToGet or ProjectionExpression when choosing to get {select}";
    select_missing_projection() Validation "Must specify the AttributesToGet or ProjectionExpression when choosing to get SPECIFIC_ATTRIBUTES";
    select_needs_index() Validation "ALL_PROJECTED_ATTRIBUTES can be used only when Querying using an IndexName";
    select_not_projected(name) Validation "One or more parameter values were invalid: Select type ALL_ATTRIBUTES is not supported for global secondary index {name} because its projection type is not ALL";
    attributes_not_projected(index, names) Validation "One or more parameter values were invalid: Global secondary index {index} does not project [{names}]";
    filter_not_projected(index, names) Validation "One or more parameter values were invalid: Secondary index {index} does not project one or more filter attributes: [{names}]";
    invalid_start_key(why) Validation "The provided starting key is invalid: {why}";
    start_key_out_of_range() Validation "The provided starting key is outside query boundaries based on provided conditions";
    start_in_other_segment() Validation "The provided starting key is invalid: Invalid ExclusiveStartKey. Please use ExclusiveStartKey with correct Segment.";
    no_total_segments() Validation "The TotalSegments parameter is required but was not present in the request when Segment parameter is present";
    no_segment() Validation "The Segment parameter is required but was not present in the request when parameter TotalSegments is present";
    segment_out_of_range(segment, total) Validation "The Segment parameter is zero-based and must be less than parameter TotalSegments: Segment: {segment} is not less than TotalSegments: {total}";

    // Table operation errors.
    table_not_found(name) NotFound "Requested resource not found: Table: {name} not found";
    table_exists(name) InUse "Table already exists: {name}";
    name_taken(name) InUse "Table already exists: {name} is a table of kinfold's own API; choose another name";
    limit_exceeded(why) LimitExceeded "{why}";
    key_order(which, wanted) Validation "Invalid KeySchema: The {which} KeySchemaElement is not a {wanted} key type";
    hash_after_range() Validation "Invalid KeySchema: All HASH key attributes must precede all RANGE key attributes";
    too_many_key_attributes(key_type, limit) Validation "Invalid KeySchema: A global secondary index can have at most {limit} {key_type} key attributes";
    duplicate_key_attribute(name) Validation "Invalid KeySchema: Two key elements have the same name: {name}";
    keys_undefined() Validation "Invalid KeySchema: Some index key attribute have no definition";
    key_undefined(name, defined) Validation "One or more parameter values were invalid: Some index key attributes are not defined in AttributeDefinitions. Keys: [{name}], AttributeDefinitions: [{defined}]";
    same_keys() Validation "Both the Hash Key and the Range Key element in the KeySchema have the same name";
    unused_definitions() Validation "One or more parameter values were invalid: Number of attributes in KeySchema does not exactly match number of attributes defined in AttributeDefinitions";
    redefined(name) Validation "One or more parameter values were invalid: The attribute {name} is defined twice, or with another type than it has";
    no_throughput() Validation "One or more parameter values were invalid: ReadCapacityUnits and WriteCapacityUnits must both be specified when BillingMode is PROVISIONED";
    no_index_throughput(name) Validation "One or more parameter values were invalid: ProvisionedThroughput must be specified for index: {name}";
    unexpected_throughput() Validation "One or more parameter values were invalid: Neither ReadCapacityUnits nor WriteCapacityUnits can be specified when BillingMode is PAY_PER_REQUEST";
    same_throughput() Validation "The provisioned throughput for the table will not change. The requested value equals the current value.";
    unexpected_index_throughput(name) Validation "One or more parameter values were invalid: ProvisionedThroughput should not be specified for index: {name} when BillingMode is PAY_PER_REQUEST";
    same_index_throughput(name) Validation "The provisioned throughput for the index {name} will not change. The requested value equals the current value.";
    empty_index_update(name) Validation "One or more parameter values were invalid: ProvisionedThroughput, OnDemandThroughput or WarmThroughput must be specified for index: {name}";
    duplicate_index_update(name) Validation "One or more parameter values were invalid: Only one global secondary index update per index is allowed simultaneously. Index: {name}";
    duplicate_projected_attribute(name) Validation "One or more parameter values were invalid: Duplicate element in NonKeyAttributes: {name}";
    index_key_name_too_long(name, limit) Validation "One or more parameter values were invalid: A key attribute name is longer than {limit} bytes for index: {name}";
    no_members(param, members) Validation "One or more parameter values were invalid: {param} must specify at least one of {members}";
    on_demand_out_of_range(member) Validation "One or more parameter values were invalid: Requested {member} for OnDemandThroughput is outside of valid range";
    unexpected_on_demand_throughput(member) Validation "One or more parameter values were invalid: {member} for OnDemandThroughput cannot be specified when the table BillingMode is PROVISIONED";
    warm_throughput_too_low(member, current) Validation "One or more parameter values were invalid: Requested {member} for WarmThroughput is lower than the current value of {current}; decreasing WarmThroughput is not supported";
    encryption_disabled(member) Validation "One or more parameter values were invalid: {member} can not be specified if Enabled is false";
    unsupported_encryption_type() Validation "One or more parameter values were invalid: SSEType AES256 is not supported";
    no_encryption() Validation "kinfold does not encrypt its files; leave out SSESpecification, and put the data directories on encrypted disks instead";
    empty_list(member) Validation "One or more parameter values were invalid: List of {member} is empty";
    local_needs_sort_key() Validation "One or more parameter values were invalid: Table KeySchema does not have a range key, which is required when specifying a LocalSecondaryIndex";
    local_index_missing_sort_key(name) Validation "One or more parameter values were invalid: Index KeySchema does not have a range key for index: {name}";
    local_index_partition_key_mismatch(name) Validation "One or more parameter values were invalid: Index KeySchema does not have the same leading hash key as table KeySchema for index: {name}";
    duplicate_index(name) Validation "One or more parameter values were invalid: Duplicate index name: {name}";
    index_exists() Validation "One or more parameter values were invalid: Attempting to create an index which already exists";
    index_not_found(name) NotFound "Requested resource not found: Index: {name} not found";
    too_many(what, most) Validation "One or more parameter values were invalid: Number of {what} exceeds per-table limit of {most}";
    multiple_index_updates() LimitExceeded "Subscriber limit exceeded: Only 1 online index can be created or deleted simultaneously per table";
    bad_projection(of, are) Validation "One or more parameter values were invalid: ProjectionType is {of}, but NonKeyAttributes is {are}";
    nothing_to_update() Validation "At least one of ProvisionedThroughput, BillingMode, UpdateStreamEnabled, GlobalSecondaryIndexUpdates or SSESpecification or ReplicaUpdates is required";
    no_replicas() Validation "kinfold has no global tables; leave out ReplicaUpdates, and spread the cluster's nodes over zones instead";
    read_only(why) Validation "{why}";
    deletion_protected() Validation "Resource cannot be deleted as it is currently protected against deletion. Disable deletion protection first.";
    stream_unchanged(so) Validation "Table already has {so} stream";
    stream_view_type_mismatch() Validation "One or more parameter values were invalid: StreamViewType must be specified if, and only if, StreamEnabled is true";
    backup_table_not_found(name) TableNotFound "Table not found: {name}";
    backup_operation(target) UnknownOperation "kinfold does not have the operation '{target}'; use `kinfold backup` to back up tables, and `kinfold restore --at` to restore a point in time";
    ttl_unchanged(so) Validation "TimeToLive is already {so}";
    ttl_attribute_mismatch() Validation "TimeToLive is active on a different AttributeName";
    bad_arn(arn) Validation "Invalid TableArn: Invalid ResourceArn provided as input {arn}";
    invalid_tag(part, text) Validation "The Tag {part} provided is invalid, {part}: {text}";
    reserved_tag_key(key) Validation "Tag Key cannot be prefixed with aws:, Key: {key}";
    duplicate_tag_key(key) Validation "Duplicate Tag Keys provided as input: Duplicate Tag Key found {key}";
    tag_set_too_large(bytes) Validation "Tag set size {bytes} bytes is above max size limit of 10 KB";
    list_tags_denied(arn) AccessDenied "Not authorized to perform: dynamodb:ListTagsOfResource on resource: {arn}";

    // DynamoDB Streams errors.
    no_stream(arn) NotFound "Requested resource not found: Stream: {arn} not found";
    no_shard(id) NotFound "Requested resource not found: Shard: {id} does not exist";
    bad_sequence_number() Validation "Invalid SequenceNumber: AT_SEQUENCE_NUMBER and AFTER_SEQUENCE_NUMBER need one of this shard, and the other types take none";
    bad_timestamp() Validation "Invalid Timestamp: AT_TIMESTAMP needs one that is not in the future, and the other types take none";
    bad_iterator() Validation "Invalid ShardIterator";
    iterator_expired() ExpiredIterator "Iterator expired. It was created more than 15 minutes ago; get another one with GetShardIterator";
    stream_busy() Internal "Other nodes keep changing the stream; try again";
    stream_rebuilt() TrimmedData "The stream was rebuilt after data loss; read its new shards from TRIM_HORIZON";
    trimmed() TrimmedData "The operation attempted to read past the oldest stream record in a shard";

    // PartiQL errors.
    bad_statement(why) Validation "Statement wasn't well formed, can't be processed: {why}";
    where_missing_key() Validation "Where clause does not contain a mandatory equality on all key attributes";
    bad_order() Validation "ORDER BY takes the sort key, in a statement whose WHERE clause names the partition key";
    too_many_partition_keys(limit) Validation "The WHERE clause has more than {limit} partition key values; split it into several statements";
    returning_in_transaction() Validation "RETURNING clause is not supported in ExecuteTransaction";
    bad_next_token() Validation "NextToken does not match request";
    reads_and_writes() Validation "Read and write requests together in the same call are not supported";
    exists_outside_transaction() Validation "EXISTS can only be used in ExecuteTransaction write requests.";
    bad_sort_key_order() Validation "ORDER BY must list the sort key attributes in the order of the key schema, without gaps and in one direction";
    duplicate_item() DuplicateItem "Duplicate primary key exists in table";
}

impl From<AttributeError> for Error {
    fn from(attribute_error: AttributeError) -> Self {
        match attribute_error {
            AttributeError::Malformed(reason) => malformed(reason),
            AttributeError::NoType => no_type(),
            AttributeError::SeveralTypes => several_types(),
            AttributeError::NullIsFalse => null_is_false(),
            AttributeError::EmptySet(set_type) if set_type == "BS" => empty_binary_set(),
            AttributeError::EmptySet(set_type) => {
                empty_set(if set_type == "SS" { "string" } else { "number" })
            }
            AttributeError::Duplicates(_, members) => duplicates(members),
            AttributeError::NoNumber(text) => invalid_number(text),
            AttributeError::TooManyDigits => too_many_digits(),
            AttributeError::Overflow => overflow(),
            AttributeError::Underflow => underflow(),
            AttributeError::TooDeep => too_deep(),
            AttributeError::BadName => bad_name(),
            AttributeError::TooManyElements => item_too_large(),
            AttributeError::GrewTooLarge => grew_too_large(),
            AttributeError::MissingOperand => missing_operand(),
            AttributeError::WrongOperand => wrong_operand(),
            AttributeError::NoSuchPlace => invalid_update_path(),
            AttributeError::IndexKeyType { index, attribute, expected, actual } => {
                index_key_type(attribute, expected, actual, index)
            }
            AttributeError::IndexKeyEmpty { index, attribute, is_binary } => {
                index_key_empty(if is_binary { "binary" } else { "string" }, index, attribute)
            }
            AttributeError::IndexKeyTooLong { index, attribute, bytes, most } => {
                index_key_too_long(attribute, bytes, most, index)
            }
        }
    }
}

impl From<ExpressionError> for Error {
    fn from(error: ExpressionError) -> Self {
        match error {
            ExpressionError::Invalid(message) => unparsable(message),
            ExpressionError::Value(error) => error.into(),
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::QuorumUnmet { may_have_applied: false } => no_quorum(),
            Rejection::QuorumUnmet { may_have_applied: true } => outcome_unknown(),
            Rejection::Indeterminate(cause) => stalled(cause),
            Rejection::Overloaded => throttled(rejection),
            Rejection::TransactionConflict => conflict(),
            Rejection::TableDropped => no_table(),
            Rejection::CursorExpired => trimmed(),
            Rejection::ValueRejected(reason) => {
                Error { kind: ErrorKind::ItemValidation, ..invalid(reason) }
            }
            other => internal(other),
        }
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let ((status, code, _), detail) = (problem.code().status_code_title(), problem.detail());
        match (status.as_u16(), code) {
            (401, _) => {
                Error { message: format!("{} {detail}", unknown_key().message), ..unknown_key() }
            }
            (403 | 421, _) => denied(detail),
            (408, _) => request_timeout(detail),
            (_, "no_such_path") => unknown_path(),
            (413, _) => body_too_large(),
            (429, _) | (_, "overloaded") => throttled(detail),
            (_, "no_such_table") => no_table(),
            (_, "invalid_table") => limit_exceeded(detail),
            (400..500, _) => invalid(detail),
            _ => internal(detail),
        }
    }
}
