//! `text`: a text that several people edit. See [`kinfold_sequence`] for what it promises.

kinfold_reconciler::export_data_type!(kinfold_sequence::Text);
kinfold_reconciler::export_editing!(kinfold_sequence::Text);
kinfold_reconciler::export_strict!(kinfold_sequence::Text);
