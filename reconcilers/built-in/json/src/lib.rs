//! `json`: documents that merge by field. See [`kinfold_document`] for its semantics.

kinfold_document::export_document!(kinfold_document::Json, without_rule);
