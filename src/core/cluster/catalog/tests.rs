//! Tests catalog changes, merging, eviction of old module versions, and compatibility with older
//! releases.

use std::collections::BTreeSet;

use super::*;

fn definition(n: u32) -> TableDefinition {
    TableDefinition { n, ..TableDefinition::default() }
}

#[test]
fn update_wins_over_config_proposal_and_drop_over_update() {
    let mut config_catalog = Catalog::default();
    config_catalog.propose_table("carts", definition(3));
    let mut updated_catalog = config_catalog.clone();
    updated_catalog.set_table("carts", definition(5));
    let mut catalog_after_drop = config_catalog.clone();
    assert!(catalog_after_drop.delete_table("carts"));

    let mut merged_catalog = updated_catalog.clone();
    assert!(!merged_catalog.merge(&config_catalog));
    assert_eq!(merged_catalog.table("carts"), Some(&definition(5)));
    assert!(merged_catalog.merge(&catalog_after_drop));
    assert_eq!(merged_catalog.table("carts"), None);
    let mut merged_in_reverse = catalog_after_drop.clone();
    merged_in_reverse.merge(&updated_catalog);
    merged_in_reverse.merge(&config_catalog);
    assert_eq!(merged_catalog, merged_in_reverse);
}

#[test]
fn recreated_table_gets_new_id() {
    let mut catalog = Catalog::default();
    catalog.set_table("carts", definition(3));
    let first_id = catalog.resolve()["carts"].id;
    let old_catalog = catalog.clone();
    catalog.delete_table("carts");
    catalog.set_table("carts", definition(3));
    let recreated_id = catalog.resolve()["carts"].id;
    assert_ne!(first_id, recreated_id);
    assert!(!catalog.merge(&old_catalog), "an old generation is ignored");
    // Two nodes that create the same table concurrently get the same table id.
    let mut peer_catalog = Catalog::default();
    peer_catalog.set_table("carts", definition(5));
    assert_eq!(peer_catalog.resolve()["carts"].id, first_id);
}

#[test]
fn concurrent_changes_converge() {
    let mut base = Catalog::default();
    base.set_table("t", definition(3));
    let (mut a, mut b) = (base.clone(), base);
    a.set_table("t", definition(4));
    b.set_table("t", definition(5));
    let mut a_then_b = a.clone();
    a_then_b.merge(&b);
    let mut b_then_a = b;
    b_then_a.merge(&a);
    assert_eq!(a_then_b, b_then_a);
    assert_eq!(a_then_b.root_digest(), b_then_a.root_digest());
}

fn module(module_content: &str) -> ModuleInfo {
    let digest = Digest::of(module_content.as_bytes());
    ModuleInfo::new(digest, module_content.len() as u64, ModuleKind::Reconciler, module_content)
}

fn origin(at_us: u64) -> ChangeOrigin {
    let node_name = "a".into();
    ChangeOrigin { at_us, node_name }
}

fn upload_module(
    catalog: &mut Catalog,
    name: &str,
    module_content: &str,
    at_us: u64,
) -> ChangeOutcome {
    let change = CatalogChange::SetReconciler { name: name.into(), module: module(module_content) };
    catalog.apply(&change, &origin(at_us)).unwrap()
}

fn table_with_reconciler(reconciler: &str, pinned_module: Option<&str>) -> TableDefinition {
    TableDefinition {
        reconciler: Some(reconciler.into()),
        reconciler_digest: pinned_module.map(|text| Digest::of(text.as_bytes())),
        ..TableDefinition::default()
    }
}

fn set_table_change(name: &str, definition: TableDefinition) -> CatalogChange {
    CatalogChange::SetTable { name: name.into(), definition, base: None, file_edit: None }
}

#[test]
fn rollback_restores_previous_version_and_keeps_pins() {
    let mut catalog = Catalog::default();
    for (at_us, text) in [(1, "one"), (2, "two"), (3, "three")] {
        assert!(upload_module(&mut catalog, "mine", text, at_us).was_changed);
    }
    assert!(!upload_module(&mut catalog, "mine", "three", 4).was_changed);
    let pinned_table_change =
        set_table_change("pinned", table_with_reconciler("mine", Some("three")));
    catalog.apply(&pinned_table_change, &origin(4)).unwrap();
    let unpinned_table_change = set_table_change("floating", table_with_reconciler("mine", None));
    catalog.apply(&unpinned_table_change, &origin(4)).unwrap();

    let mut roll_back = |digest, at_us| {
        let name = "mine".into();
        let change = CatalogChange::RollBack { name, digest };
        catalog.apply(&change, &origin(at_us)).unwrap().current_digest
    };
    let digest_of = |text: &str| Some(Digest::of(text.as_bytes()));
    assert_eq!(roll_back(None, 5), digest_of("two"));
    // A second rollback undoes the first one.
    assert_eq!(roll_back(None, 6), digest_of("three"));
    assert_eq!(roll_back(digest_of("one"), 7), digest_of("one"));
    assert_eq!(roll_back(None, 8), digest_of("three"));
    assert_eq!(roll_back(digest_of("one"), 9), digest_of("one"));
    let actions: Vec<(u64, DeployAction)> =
        catalog.history("mine").map(|entry| (entry.at_us, entry.action)).collect();
    assert_eq!(actions.len(), 8);
    assert_eq!(actions[2], (3, DeployAction::Uploaded));
    assert_eq!(actions[7], (9, DeployAction::RolledBack));
    let module_digest_of =
        |table: &str| Some(catalog.resolve()[table].module.as_ref().unwrap().digest);
    assert_eq!(module_digest_of("pinned"), digest_of("three"));
    assert_eq!(module_digest_of("floating"), digest_of("one"));
}

#[test]
fn oldest_unpinned_module_version_is_evicted() {
    let mut catalog = Catalog::default();
    upload_module(&mut catalog, "mine", "pinned", 0);
    let pinned_table_change = set_table_change("t", table_with_reconciler("mine", Some("pinned")));
    catalog.apply(&pinned_table_change, &origin(0)).unwrap();
    for number in 0..2 * MAX_MODULE_VERSIONS as u64 {
        upload_module(&mut catalog, "mine", &number.to_string(), number + 1);
    }
    let reconciler = catalog.reconciler("mine").unwrap();
    assert_eq!(reconciler.modules.len(), MAX_MODULE_VERSIONS);
    assert!(reconciler.module(Digest::of(b"pinned")).is_some());
    assert!(reconciler.module(Digest::of(b"0")).is_none());
    assert!(reconciler.module(reconciler.current).is_some());
    assert_eq!(catalog.history("mine").count(), MAX_HISTORY_ENTRIES);
}

#[test]
fn reconciler_in_use_cannot_be_deleted() {
    let mut catalog = Catalog::default();
    upload_module(&mut catalog, "mine", "one", 1);
    let old_catalog = catalog.clone();
    catalog.apply(&set_table_change("t", table_with_reconciler("mine", None)), &origin(2)).unwrap();
    let delete_change = CatalogChange::DeleteReconciler { name: "mine".into() };
    let error = catalog.apply(&delete_change, &origin(3)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the reconciler \"mine\" is used by the table t; give it another reconciler, or delete \
         it, first"
    );
    let drop_table = CatalogChange::DeleteTable { name: "t".into() };
    catalog.apply(&drop_table, &origin(4)).unwrap();
    assert!(catalog.apply(&delete_change, &origin(5)).unwrap().was_changed);
    assert_eq!(catalog.reconciler("mine"), None);
    assert_eq!(catalog.history("mine").count(), 0);
    assert_eq!(
        catalog.apply(&delete_change, &origin(6)),
        Err(CatalogChangeError::NoSuchReconciler)
    );

    // Merging with an older catalog does not resurrect the reconciler, in either order.
    let mut merged_catalog = catalog.clone();
    assert!(!merged_catalog.merge(&old_catalog));
    let mut merged_in_reverse = old_catalog.clone();
    merged_in_reverse.merge(&catalog);
    assert_eq!(merged_in_reverse.reconciler("mine"), None);
    assert_eq!(merged_in_reverse.history("mine").count(), 0);

    // Another node concurrently creates a table that uses the deleted reconciler.
    let mut peer_catalog = old_catalog;
    peer_catalog
        .apply(&set_table_change("u", table_with_reconciler("mine", None)), &origin(7))
        .unwrap();
    merged_catalog.merge(&peer_catalog);
    let orphaned_table = &merged_catalog.resolve()["u"];
    assert!(orphaned_table.reconciler_deleted && orphaned_table.module.is_none());
    upload_module(&mut merged_catalog, "mine", "two", 8);
    let repaired_table = &merged_catalog.resolve()["u"];
    assert!(!repaired_table.reconciler_deleted && repaired_table.module.is_some());
}

#[test]
fn built_in_reconciler_cannot_be_deleted() {
    let mut catalog = Catalog::default();
    let mut built_in = module("lww");
    built_in.law_check = LawCheckResult::BuiltIn;
    catalog.propose_reconciler("lww", built_in);
    upload_module(&mut catalog, "lww", "other", 1);
    upload_module(&mut catalog, "lww", "lww", 2);
    let delete = CatalogChange::DeleteReconciler { name: "lww".into() };
    assert!(matches!(catalog.apply(&delete, &origin(3)), Err(CatalogChangeError::BuiltIn { .. })));
}

#[test]
fn histories_merge_in_any_order() {
    let mut base = Catalog::default();
    upload_module(&mut base, "mine", "one", 1);
    let (mut a, mut b) = (base.clone(), base);
    for number in 0..70 {
        upload_module(&mut a, "mine", &format!("a{number}"), 10 + 2 * number);
        upload_module(&mut b, "mine", &format!("b{number}"), 11 + 2 * number);
    }
    let mut a_then_b = a.clone();
    assert!(a_then_b.merge(&b));
    assert!(!a_then_b.merge(&b) && !a_then_b.merge(&a));
    let mut b_then_a = b;
    b_then_a.merge(&a);
    assert_eq!(a_then_b, b_then_a);
    assert_eq!(a_then_b.history("mine").count(), MAX_HISTORY_ENTRIES);
}

#[test]
fn delta_contains_table_and_its_reconciler_only() {
    let mut catalog = Catalog::default();
    upload_module(&mut catalog, "mine", "one", 1);
    upload_module(&mut catalog, "other", "two", 1);
    let change = set_table_change("t", table_with_reconciler("mine", None));
    catalog.apply(&change, &origin(2)).unwrap();
    let mut peer_catalog = Catalog::default();
    assert!(peer_catalog.merge(&catalog.delta_for(&change)));
    assert!(peer_catalog.resolve()["t"].module.is_some());
    assert_eq!(peer_catalog.reconciler("other"), None);
}

#[test]
fn catalog_sync_sends_only_differing_entries() {
    let mut a = Catalog::default();
    for number in 0..1000 {
        a.set_table(&format!("t{number}"), definition(3));
    }
    upload_module(&mut a, "mine", "one", 1);
    let mut b = a.clone();
    assert_eq!(a.root_digest(), b.root_digest());
    a.set_table("t7", definition(5));
    b.set_table("new", definition(4));
    upload_module(&mut b, "mine", "two", 2);
    assert_ne!(a.root_digest(), b.root_digest());

    // Simulate a gossip exchange: b compares a's digests, then both merge the differing entries.
    let (to_send, to_fetch) = b.diff(&a.entry_digests());
    assert_eq!((to_send.len(), to_fetch.len()), (3, 2));
    let sent_entries = b.subset(&to_send);
    let bytes = format::encode(&sent_entries, format::NEWEST)
        .expect("the newest format encodes any catalog");
    assert!(bytes.len() < 3_000, "{} bytes for three parts", bytes.len());
    let fetched_entries = a.subset(&to_fetch);
    a.merge(&sent_entries);
    b.merge(&fetched_entries);
    assert_eq!(a, b);
    assert_eq!(a.table("t7"), Some(&definition(5)));
    let empty = BTreeSet::new();
    assert_eq!(a.diff(&b.entry_digests()), (empty.clone(), empty));
}

#[test]
fn concurrent_changes_keep_pinned_digest_with_its_reconciler() {
    let mut a = Catalog::default();
    a.set_table("t", table_with_reconciler("mine", Some("one")));
    let mut b = a.clone();
    // One node switches the table to another reconciler, while the other node pins a module version
    // of the old reconciler.
    a.set_table("t", table_with_reconciler("other", None));
    b.set_table("t", table_with_reconciler("mine", Some("two")));
    let mut updated_definition = b.table("t").cloned().unwrap();
    updated_definition.max_siblings = 7;
    b.set_table("t", updated_definition);
    let mut merged_catalog = a.clone();
    merged_catalog.merge(&b);
    b.merge(&a);
    assert_eq!(merged_catalog, b);
    let combined = merged_catalog.table("t").unwrap();
    assert_eq!(combined.max_siblings, 7);
    let has_original_reconciler = combined.reconciler.as_deref() == Some("mine");
    assert!(combined.reconciler_digest.is_none() || has_original_reconciler, "{combined:?}");
}

#[test]
fn merged_definition_supersedes_both_inputs() {
    let mut base = Catalog::default();
    base.set_table("t", definition(3));
    let (mut a, mut b) = (base.clone(), base);
    a.set_table("t", definition(4));
    let strict_quorum_definition = TableDefinition { strict: true, ..definition(3) };
    b.set_table("t", strict_quorum_definition);
    let version = |catalog: &Catalog| catalog.tables["t"].entry().version;
    let mut merged_catalog = a.clone();
    merged_catalog.merge(&b);
    assert!(version(&merged_catalog) > version(&a) && version(&merged_catalog) > version(&b));
    assert!(merged_catalog.table("t").is_some_and(|table| table.strict && table.n == 4));
}

fn strict_type_module(text: &str) -> ModuleInfo {
    ModuleInfo { kind: ModuleKind::StrictType, ..module(text) }
}

fn strict_table(reconciler: &str) -> TableDefinition {
    TableDefinition { consistency: Consistency::Strict, ..table_with_reconciler(reconciler, None) }
}

#[test]
fn module_incompatible_with_table_is_rejected() {
    let mut catalog = Catalog::default();
    catalog.propose_reconciler("counter", strict_type_module("counter"));
    upload_module(&mut catalog, "mine", "merge", 1);
    let mut try_set_table = |name: &str, definition: TableDefinition| {
        let apply_result = catalog.apply(&set_table_change(name, definition), &origin(2));
        apply_result.map(|_| ()).map_err(|error| error.to_string())
    };
    assert_eq!(try_set_table("stock", strict_table("counter")), Ok(()));
    assert_eq!(try_set_table("carts", table_with_reconciler("mine", None)), Ok(()));
    let error = try_set_table("visits", table_with_reconciler("counter", None)).unwrap_err();
    assert!(error.contains("strict tables only"), "{error}");
    assert!(try_set_table("names", strict_table("mine")).is_err());

    let original_catalog = catalog.clone();
    for (name, module) in [("mine", strict_type_module("new")), ("counter", module("new"))] {
        let name = Arc::from(name);
        let change = CatalogChange::SetReconciler { name, module };
        let error = catalog.apply(&change, &origin(3));
        assert!(matches!(error, Err(CatalogChangeError::InvalidModule(_))), "{error:?}");
    }
    assert_eq!(catalog, original_catalog);
}

fn validator_only_module(text: &str) -> ModuleInfo {
    let interfaces = ModuleInterfaces { validate: true, ..Default::default() };
    ModuleInfo { kind: ModuleKind::Validator, interfaces, ..module(text) }
}

#[test]
fn validator_cannot_be_reconciler() {
    let mut catalog = Catalog::default();
    catalog.set_reconciler("rules", validator_only_module("rules"));
    for table in [strict_table("rules"), table_with_reconciler("rules", None)] {
        let error = catalog.apply(&set_table_change("t", table), &origin(1)).unwrap_err();
        assert!(error.to_string().contains("only validates writes"), "{error}");
    }
}

#[test]
fn concurrent_validator_uploads_have_distinct_precedence() {
    let [one, other] = ["a", "b"].map(|text| {
        let mut catalog = Catalog::default();
        catalog.set_reconciler("rules", validator_only_module(text));
        catalog.reconcilers["rules"].precedence()
    });
    assert_ne!(one, other);
}

#[test]
fn uploaded_module_shadows_built_in_until_deleted() {
    let mut catalog = Catalog::default();
    upload_module(&mut catalog, "counter", "mine", 1);
    catalog.propose_reconciler("counter", strict_type_module("counter"));
    let current_digest_of =
        |catalog: &Catalog| catalog.reconciler("counter").map(|reconciler| reconciler.current);
    assert_eq!(current_digest_of(&catalog), Some(Digest::of(b"mine")));
    catalog.delete_reconciler("counter");
    let mut peer_catalog = catalog.clone();
    catalog.propose_reconciler("counter", strict_type_module("counter"));
    assert_eq!(current_digest_of(&catalog), Some(Digest::of(b"counter")));
    peer_catalog.merge(&catalog);
    assert_eq!(current_digest_of(&peer_catalog), current_digest_of(&catalog));
}

#[test]
fn change_invalidates_cached_digest_without_affecting_clones() {
    let round_trip = |catalog: &Catalog| -> Catalog {
        let bytes = format::encode(catalog, format::NEWEST).expect("the newest has everything");
        format::decode(&bytes, format::NEWEST).expect("it was just written")
    };
    let mut catalog = Catalog::default();
    catalog.set_table("carts", definition(3));
    let mut peer_catalog = catalog.clone();
    peer_catalog.set_table("carts", definition(4));
    let changes: [&dyn Fn(&mut Catalog); 3] = [
        &|catalog| assert!(catalog.merge(&peer_catalog)),
        &|catalog| catalog.set_table("carts", definition(5)),
        &|catalog| assert!(catalog.delete_table("carts")),
    ];
    for (should_clone_catalog, mut catalog) in
        [(true, round_trip(&catalog)), (false, round_trip(&catalog))]
    {
        for change in changes {
            let old_digests = catalog.entry_digests();
            let copy = should_clone_catalog.then(|| catalog.clone());
            change(&mut catalog);
            assert_ne!(catalog.entry_digests(), old_digests);
            assert_eq!(catalog.entry_digests(), round_trip(&catalog).entry_digests());
            assert!(copy.is_none_or(|copy| round_trip(&copy).entry_digests() == old_digests));
        }
    }
}

#[test]
fn config_file_module_never_replaces_an_upload() {
    let origin = ChangeOrigin { at_us: 1, node_name: "a".into() };
    // Try both assignments, so that the tie-break by digest cannot decide the result.
    for (file, upload) in [(module("one"), module("two")), (module("two"), module("one"))] {
        let init = CatalogChange::InitReconciler { name: "m".into(), module: file };
        let (mut stale, mut current) = (Catalog::default(), Catalog::default());
        current.set_reconciler("m", upload.clone());
        assert!(!current.apply(&init, &origin).expect("valid").was_changed);
        assert!(stale.apply(&init, &origin).expect("valid").was_created);
        current.merge(&stale);
        stale.merge(&current);
        assert_eq!(stale, current);
        assert_eq!(current.reconciler("m").expect("exists").current, upload.digest);
    }
}

#[test]
fn batch_of_tables_is_applied_completely_or_not_at_all() {
    let batch = |count: usize| {
        let changes = (0..count).map(|number| CatalogChange::SetTable {
            name: number.to_string().into(),
            definition: TableDefinition::default(),
            base: None,
            file_edit: None,
        });
        CatalogChange::SetTables(changes.collect())
    };
    let (mut catalog, origin) =
        (Catalog::default(), ChangeOrigin { at_us: 1, node_name: "a".into() });
    assert!(catalog.apply(&batch(MAX_TABLES + 1), &origin).is_err());
    assert_eq!(catalog, Catalog::default());
    catalog.apply(&batch(3), &origin).expect("a valid batch");
    assert_eq!(catalog.delta_for(&batch(3)).tables().count(), 3);
}
