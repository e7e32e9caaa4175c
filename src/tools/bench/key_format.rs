//! Formats numeric workload keys as item paths, scan paths and batch requests.
//!
//! Guarantees: loaded items have the same keys in every run, and inserted items have keys unique to
//! their run.

use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use kinfold_client::path::segment;

/// Number of items that share a partition key in tables with sort keys.
const ITEMS_PER_PARTITION_KEY: u64 = 1_000;

/// Formats numeric keys as request paths and batch entries.
#[derive(Debug)]
pub struct KeyFormatter {
    table: String,
    /// The part of an item's path before the key.
    path_prefix: String,
    has_sort_keys: bool,
    /// Query string for item requests, either empty or starting with `?`.
    query: String,
    /// Number of items written by the load phase. The keys of those items do not include the
    /// benchmark run id, so that later runs can reuse the items.
    loaded_key_count: u64,
    /// Unique id that keeps this run's inserted keys distinct from those of other runs.
    run_id: String,
}

impl KeyFormatter {
    /// Creates a formatter for a table. `query` must be empty or start with `?`.
    pub fn new(
        table: &str,
        has_sort_keys: bool,
        query: &str,
        loaded_key_count: u64,
        run_id: &str,
    ) -> Self {
        KeyFormatter {
            table: table.to_owned(),
            path_prefix: format!("/v1/tables/{}/items/", segment(table.as_bytes())),
            has_sort_keys,
            query: query.to_owned(),
            loaded_key_count,
            run_id: run_id.to_owned(),
        }
    }

    pub(super) fn write_path(&self, key: u64, path: &mut BytesMut) -> std::fmt::Result {
        path.write_str(&self.path_prefix)?;
        self.write_partition_key(key, path)?;
        if self.has_sort_keys {
            write!(path, "/{:03}", key % ITEMS_PER_PARTITION_KEY)?;
        }
        path.write_str(&self.query)
    }

    /// Writes the path of a range query for `items` items starting at `key`.
    pub(super) fn write_scan_path(
        &self,
        key: u64,
        items: u64,
        path: &mut BytesMut,
    ) -> std::fmt::Result {
        path.write_str(&self.path_prefix)?;
        self.write_partition_key(key, path)?;
        let start = key % ITEMS_PER_PARTITION_KEY;
        write!(path, "?start={start:03}&limit={items}")?;
        // Append the query parameters except the write quorum `w`, which is not valid on reads.
        for (name, value) in self.parameters().filter(|(name, _)| *name != "w") {
            write!(path, "&{name}={value}")?;
        }
        Ok(())
    }

    /// Returns the name-value pairs of the query string.
    fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        let parts = self.query.trim_start_matches('?').split('&');
        parts.filter_map(|part| part.split_once('='))
    }

    /// Returns the path of the batch endpoint, with the timeout parameter if set.
    pub(super) fn batch_path(&self) -> String {
        let mut timeout_parameters = self.parameters().filter(|(name, _)| *name == "timeout_ms");
        match timeout_parameters.next() {
            Some((_, timeout_ms)) => format!("/v1/batch?timeout_ms={timeout_ms}"),
            None => "/v1/batch".to_owned(),
        }
    }

    fn write_partition_key(&self, key: u64, path: &mut BytesMut) -> std::fmt::Result {
        let partition_key_number =
            if self.has_sort_keys { key / ITEMS_PER_PARTITION_KEY } else { key };
        if key < self.loaded_key_count {
            write!(path, "bench-{partition_key_number}")
        } else {
            write!(path, "bench-{}-{partition_key_number}", self.run_id)
        }
    }

    /// Writes one JSON entry of a batch request: a put if `value` is given, otherwise a get.
    pub(super) fn write_batch_entry(
        &self,
        key: u64,
        value: Option<&[u8]>,
        json_body: &mut BytesMut,
    ) -> std::fmt::Result {
        let operation_name = if value.is_some() { "put" } else { "get" };
        let table = serde_json::Value::from(&*self.table);
        write!(json_body, "{{\"{operation_name}\":{{\"table\":{table},\"partition_key\":\"")?;
        self.write_partition_key(key, json_body)?;
        json_body.write_str("\"")?;
        if self.has_sort_keys {
            write!(json_body, ",\"sort_key\":\"{:03}\"", key % ITEMS_PER_PARTITION_KEY)?;
        }
        if let Some(value) = value {
            write!(json_body, ",\"value_base64\":\"{}\"", STANDARD.encode(value))?;
        }
        for (name, value) in self.parameters().filter(|(name, _)| *name != "timeout_ms") {
            write!(json_body, ",\"{name}\":\"{value}\"")?;
        }
        json_body.write_str("}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inserted_keys_include_run_id() {
        let path = |formatter: &KeyFormatter, key| {
            let mut path = BytesMut::new();
            formatter.write_path(key, &mut path).unwrap();
            String::from_utf8(path.to_vec()).unwrap()
        };
        let formatter = KeyFormatter::new("a b", false, "", 10, "x1");
        assert_eq!(path(&formatter, 9), "/v1/tables/a%20b/items/bench-9");
        assert_eq!(path(&formatter, 10), "/v1/tables/a%20b/items/bench-x1-10");
        let formatter = KeyFormatter::new("t", true, "?r=1", 10, "x1");
        assert_eq!(path(&formatter, 0), "/v1/tables/t/items/bench-0/000?r=1");
        let formatter = KeyFormatter::new("t", true, "", 10_000, "x1");
        assert_eq!(path(&formatter, 2_034), "/v1/tables/t/items/bench-2/034");
        let mut scan_path = BytesMut::new();
        formatter.write_scan_path(2_034, 7, &mut scan_path).unwrap();
        assert_eq!(scan_path, "/v1/tables/t/items/bench-2?start=034&limit=7");
        let mut request = BytesMut::new();
        formatter.write_batch_entry(2_034, Some(b"\0"), &mut request).unwrap();
        let request: serde_json::Value = serde_json::from_slice(&request).unwrap();
        let expected = serde_json::json!({"put": {
            "table": "t", "partition_key": "bench-2", "sort_key": "034", "value_base64": "AA==",
        }});
        assert_eq!(request, expected);
    }
}
