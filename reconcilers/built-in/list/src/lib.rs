//! `list`: a list CRDT for collaborative editing. See [`kinfold_sequence`] for its semantics.

kinfold_reconciler::export_data_type!(kinfold_sequence::List);
kinfold_reconciler::export_editing!(kinfold_sequence::List);
kinfold_reconciler::export_strict!(kinfold_sequence::List);
