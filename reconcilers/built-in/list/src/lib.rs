//! `list`: a list that several people edit. See [`kinfold_sequence`] for what it promises.

kinfold_reconciler::export_data_type!(kinfold_sequence::List);
kinfold_reconciler::export_editing!(kinfold_sequence::List);
kinfold_reconciler::export_strict!(kinfold_sequence::List);
