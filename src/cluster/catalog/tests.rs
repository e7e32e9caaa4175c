//! Tests catalog changes, merging, version eviction and compatibility with older releases.

use std::collections::BTreeSet;

use super::*;

fn definition(n: u32) -> TableDefinition {
    TableDefinition { n, ..TableDefinition::default() }
}

#[test]
fn a_file_yields_to_a_change_and_a_change_to_a_deletion() {
    let mut file = Catalog::default();
    file.propose_table("carts", definition(3));
    let mut changed = file.clone();
    changed.set_table("carts", definition(5));
    let mut deleted = file.clone();
    assert!(deleted.delete_table("carts"));

    let mut merged = changed.clone();
    assert!(!merged.merge(&file));
    assert_eq!(merged.table("carts"), Some(&definition(5)));
    assert!(merged.merge(&deleted));
    assert_eq!(merged.table("carts"), None);
    let mut other_way = deleted.clone();
    other_way.merge(&changed);
    other_way.merge(&file);
    assert_eq!(merged, other_way);
}

#[test]
fn a_table_made_again_is_another_table() {
    let mut catalog = Catalog::default();
    catalog.set_table("carts", definition(3));
    let first = catalog.resolve()["carts"].id;
    let old = catalog.clone();
    catalog.delete_table("carts");
    catalog.set_table("carts", definition(3));
    let second = catalog.resolve()["carts"].id;
    assert_ne!(first, second);
    assert!(!catalog.merge(&old), "an old life does not come back");
    // Two nodes that create the same table concurrently get the same table id.
    let mut elsewhere = Catalog::default();
    elsewhere.set_table("carts", definition(5));
    assert_eq!(elsewhere.resolve()["carts"].id, first);
}

#[test]
fn concurrent_changes_settle_the_same_way_everywhere() {
    let mut base = Catalog::default();
    base.set_table("t", definition(3));
    let (mut a, mut b) = (base.clone(), base);
    a.set_table("t", definition(4));
    b.set_table("t", definition(5));
    let mut left = a.clone();
    left.merge(&b);
    let mut right = b;
    right.merge(&a);
    assert_eq!(left, right);
    assert_eq!(left.digest(), right.digest());
}

fn module(text: &str) -> ModuleInfo {
    ModuleInfo {
        digest: Digest::of(text.as_bytes()),
        size_bytes: text.len() as u64,
        kind: ModuleKind::Reconciler,
        eager: false,
        summary: "".into(),
        version: text.into(),
        lawfulness: Lawfulness::Unchecked,
        built_in: false,
    }
}

fn stamp(at_us: u64) -> Stamp {
    let by = "a".into();
    Stamp { at_us, by }
}

fn upload(catalog: &mut Catalog, name: &str, text: &str, at_us: u64) -> Applied {
    let change = CatalogChange::SetReconciler { name: name.into(), module: module(text) };
    catalog.apply(&change, &stamp(at_us)).unwrap()
}

fn table(reconciler: &str, pin: Option<&str>) -> TableDefinition {
    TableDefinition {
        reconciler: Some(reconciler.into()),
        reconciler_digest: pin.map(|text| Digest::of(text.as_bytes())),
        ..TableDefinition::default()
    }
}

fn set_to(name: &str, definition: TableDefinition) -> CatalogChange {
    CatalogChange::SetTable { name: name.into(), definition, seen: None }
}

#[test]
fn a_rollback_goes_to_what_was_current_before_and_moves_no_pin() {
    let mut catalog = Catalog::default();
    for (at_us, text) in [(1, "one"), (2, "two"), (3, "three")] {
        assert!(upload(&mut catalog, "mine", text, at_us).changed);
    }
    assert!(!upload(&mut catalog, "mine", "three", 4).changed);
    let pinned = set_to("pinned", table("mine", Some("three")));
    catalog.apply(&pinned, &stamp(4)).unwrap();
    let floating = set_to("floating", table("mine", None));
    catalog.apply(&floating, &stamp(4)).unwrap();

    let mut back = |digest, at_us| {
        let name = "mine".into();
        let change = CatalogChange::RollBack { name, digest };
        catalog.apply(&change, &stamp(at_us)).unwrap().current
    };
    let of = |text: &str| Some(Digest::of(text.as_bytes()));
    assert_eq!(back(None, 5), of("two"));
    // A second rollback undoes the first one.
    assert_eq!(back(None, 6), of("three"));
    assert_eq!(back(of("one"), 7), of("one"));
    assert_eq!(back(None, 8), of("three"));
    assert_eq!(back(of("one"), 9), of("one"));
    let deeds: Vec<(u64, Deed)> =
        catalog.history("mine").map(|entry| (entry.at_us, entry.deed)).collect();
    assert_eq!(deeds.len(), 8);
    assert_eq!(deeds[2], (3, Deed::Uploaded));
    assert_eq!(deeds[7], (9, Deed::RolledBack));
    let folds_with = |table: &str| Some(catalog.resolve()[table].module.as_ref().unwrap().digest);
    assert_eq!(folds_with("pinned"), of("three"));
    assert_eq!(folds_with("floating"), of("one"));
}

#[test]
fn the_oldest_version_goes_unless_somebody_needs_it() {
    let mut catalog = Catalog::default();
    upload(&mut catalog, "mine", "pinned", 0);
    let pin = set_to("t", table("mine", Some("pinned")));
    catalog.apply(&pin, &stamp(0)).unwrap();
    for number in 0..2 * MAX_MODULE_VERSIONS as u64 {
        upload(&mut catalog, "mine", &number.to_string(), number + 1);
    }
    let known = catalog.reconciler("mine").unwrap();
    assert_eq!(known.modules.len(), MAX_MODULE_VERSIONS);
    assert!(known.module(Digest::of(b"pinned")).is_some());
    assert!(known.module(Digest::of(b"0")).is_none());
    assert!(known.module(known.current).is_some());
    assert_eq!(catalog.history("mine").count(), MAX_HISTORY);
}

#[test]
fn a_reconciler_is_deleted_only_when_nobody_names_it() {
    let mut catalog = Catalog::default();
    upload(&mut catalog, "mine", "one", 1);
    let before = catalog.clone();
    catalog.apply(&set_to("t", table("mine", None)), &stamp(2)).unwrap();
    let delete = CatalogChange::DeleteReconciler { name: "mine".into() };
    let refused = catalog.apply(&delete, &stamp(3)).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "the reconciler \"mine\" is used by the table t; give it another reconciler, or delete \
         it, first"
    );
    let drop_table = CatalogChange::DeleteTable { name: "t".into() };
    catalog.apply(&drop_table, &stamp(4)).unwrap();
    assert!(catalog.apply(&delete, &stamp(5)).unwrap().changed);
    assert_eq!(catalog.reconciler("mine"), None);
    assert_eq!(catalog.history("mine").count(), 0);
    assert_eq!(catalog.apply(&delete, &stamp(6)), Err(ChangeRefused::NoSuchReconciler));

    // Merging with an older catalog does not resurrect the reconciler, in either order.
    let mut merged = catalog.clone();
    assert!(!merged.merge(&before));
    let mut other_way = before.clone();
    other_way.merge(&catalog);
    assert_eq!(other_way.reconciler("mine"), None);
    assert_eq!(other_way.history("mine").count(), 0);

    // Another node concurrently creates a table that uses the deleted reconciler.
    let mut elsewhere = before;
    elsewhere.apply(&set_to("u", table("mine", None)), &stamp(7)).unwrap();
    merged.merge(&elsewhere);
    let orphan = &merged.resolve()["u"];
    assert!(orphan.is_orphaned && orphan.module.is_none());
    upload(&mut merged, "mine", "two", 8);
    let healed = &merged.resolve()["u"];
    assert!(!healed.is_orphaned && healed.module.is_some());
}

#[test]
fn built_ins_stay() {
    let mut catalog = Catalog::default();
    let mut built_in = module("lww");
    built_in.lawfulness = Lawfulness::BuiltIn;
    catalog.propose_reconciler("lww", built_in);
    upload(&mut catalog, "lww", "other", 1);
    upload(&mut catalog, "lww", "lww", 2);
    let delete = CatalogChange::DeleteReconciler { name: "lww".into() };
    assert!(matches!(catalog.apply(&delete, &stamp(3)), Err(ChangeRefused::BuiltIn { .. })));
}

#[test]
fn histories_merge_in_any_order() {
    let mut base = Catalog::default();
    upload(&mut base, "mine", "one", 1);
    let (mut a, mut b) = (base.clone(), base);
    for number in 0..70 {
        upload(&mut a, "mine", &format!("a{number}"), 10 + 2 * number);
        upload(&mut b, "mine", &format!("b{number}"), 11 + 2 * number);
    }
    let mut left = a.clone();
    assert!(left.merge(&b));
    assert!(!left.merge(&b) && !left.merge(&a));
    let mut right = b;
    right.merge(&a);
    assert_eq!(left, right);
    assert_eq!(left.history("mine").count(), MAX_HISTORY);
}

#[test]
fn an_excerpt_says_all_that_a_change_needs() {
    let mut catalog = Catalog::default();
    upload(&mut catalog, "mine", "one", 1);
    upload(&mut catalog, "other", "two", 1);
    let change = set_to("t", table("mine", None));
    catalog.apply(&change, &stamp(2)).unwrap();
    let mut elsewhere = Catalog::default();
    assert!(elsewhere.merge(&catalog.excerpt(&change)));
    assert!(elsewhere.resolve()["t"].module.is_some());
    assert_eq!(elsewhere.reconciler("other"), None);
}

#[test]
fn two_catalogs_find_what_differs_and_send_no_more() {
    let mut a = Catalog::default();
    for number in 0..1000 {
        a.set_table(&format!("t{number}"), definition(3));
    }
    upload(&mut a, "mine", "one", 1);
    let mut b = a.clone();
    assert_eq!(a.whole_digest(), b.whole_digest());
    a.set_table("t7", definition(5));
    b.set_table("new", definition(4));
    upload(&mut b, "mine", "two", 2);
    assert_ne!(a.whole_digest(), b.whole_digest());

    // Simulate a gossip exchange: b compares a's digests, then both merge the differing entries.
    let (better, lacking) = b.compare(&a.part_digests());
    assert_eq!((better.len(), lacking.len()), (3, 2));
    let sent = b.only(&better);
    let bytes = format::encode(&sent, format::NEWEST).expect("the newest lacks nothing");
    assert!(bytes.len() < 3_000, "{} bytes for three parts", bytes.len());
    let wanted = a.only(&lacking);
    a.merge(&sent);
    b.merge(&wanted);
    assert_eq!(a, b);
    assert_eq!(a.table("t7"), Some(&definition(5)));
    let empty = BTreeSet::new();
    assert_eq!(a.compare(&b.part_digests()), (empty.clone(), empty));
}

#[test]
fn changes_to_different_settings_both_survive_a_pin_and_its_reconciler_stay_together() {
    let mut a = Catalog::default();
    a.set_table("t", table("mine", Some("one")));
    let mut b = a.clone();
    // One node changes the table's reconciler while the other pins a version of the old one.
    a.set_table("t", table("other", None));
    b.set_table("t", table("mine", Some("two")));
    let mut more = b.table("t").cloned().unwrap();
    more.max_siblings = 7;
    b.set_table("t", more);
    let mut merged = a.clone();
    merged.merge(&b);
    b.merge(&a);
    assert_eq!(merged, b);
    let both = merged.table("t").unwrap();
    assert_eq!(both.max_siblings, 7);
    let is_of_mine = both.reconciler.as_deref() == Some("mine");
    assert!(both.reconciler_digest.is_none() || is_of_mine, "{both:?}");
}

#[test]
fn a_node_of_0_1_takes_what_later_ones_agreed_on() {
    let mut base = Catalog::default();
    base.set_table("t", definition(3));
    let (mut a, mut b) = (base.clone(), base);
    a.set_table("t", definition(4));
    let strict = TableDefinition { strict: true, ..definition(3) };
    b.set_table("t", strict);
    let whole = |catalog: &Catalog| {
        let bytes = format::encode(catalog, format::FIRST).expect("nothing in it is new");
        let read: Catalog = format::decode(&bytes, format::FIRST).expect("0.1 reads it");
        read.tables["t"].entry().version
    };
    let mut both = a.clone();
    both.merge(&b);
    // Release 0.1 adopts the definition with the highest version.
    assert!(whole(&both) > whole(&a) && whole(&both) > whole(&b));
    assert!(both.table("t").is_some_and(|table| table.strict && table.n == 4));
}

fn strict_type(text: &str) -> ModuleInfo {
    ModuleInfo { kind: ModuleKind::StrictType, ..module(text) }
}

fn strict(reconciler: &str) -> TableDefinition {
    TableDefinition { consistency: Consistency::Strict, ..table(reconciler, None) }
}

#[test]
fn a_module_works_for_all_tables_that_use_it_or_is_refused() {
    let mut catalog = Catalog::default();
    catalog.propose_reconciler("counter", strict_type("counter"));
    upload(&mut catalog, "mine", "merge", 1);
    let mut set = |name: &str, definition: TableDefinition| {
        let applied = catalog.apply(&set_to(name, definition), &stamp(2));
        applied.map(|_| ()).map_err(|refused| refused.to_string())
    };
    assert_eq!(set("stock", strict("counter")), Ok(()));
    assert_eq!(set("carts", table("mine", None)), Ok(()));
    let refused = set("visits", table("counter", None)).unwrap_err();
    assert!(refused.contains("strict tables only"), "{refused}");
    assert!(set("names", strict("mine")).is_err());

    let before = catalog.clone();
    for (name, module) in [("mine", strict_type("new")), ("counter", module("new"))] {
        let name = Arc::from(name);
        let change = CatalogChange::SetReconciler { name, module };
        let refused = catalog.apply(&change, &stamp(3));
        assert!(matches!(refused, Err(ChangeRefused::InvalidModule(_))), "{refused:?}");
    }
    assert_eq!(catalog, before);
}

#[test]
fn earlier_releases_are_not_told_of_built_in_modules_for_strict_tables() {
    let mut catalog = Catalog::default();
    upload(&mut catalog, "mine", "merge", 1);
    let mut knows_more = catalog.clone();
    knows_more.propose_reconciler("counter", strict_type("counter"));
    assert_eq!(knows_more.part_digests(), catalog.part_digests());
    for version in format::FIRST..SINCE_STRICT_TYPES {
        let [more, less] = [&knows_more, &catalog].map(|one| format::encode(one, version));
        assert_eq!(more, less);
    }
    let bytes = format::encode(&knows_more, SINCE_STRICT_TYPES).unwrap();
    assert_eq!(format::decode::<Catalog>(&bytes, SINCE_STRICT_TYPES).unwrap(), knows_more);

    // An uploaded strict-only module cannot be omitted, so it raises the minimum format version.
    let name = Arc::from("purse");
    let module = strict_type("purse");
    let change = CatalogChange::SetReconciler { name, module };
    assert_eq!(change.needed().map(|(_, since)| since), Some(SINCE_STRICT_TYPES));
    knows_more.apply(&change, &stamp(2)).unwrap();
    assert_eq!(knows_more.oldest(), SINCE_STRICT_TYPES);
}

#[test]
fn an_uploaded_module_keeps_the_name_of_a_built_in_one_until_it_is_deleted() {
    let mut catalog = Catalog::default();
    upload(&mut catalog, "counter", "mine", 1);
    catalog.propose_reconciler("counter", strict_type("counter"));
    let current = |catalog: &Catalog| catalog.reconciler("counter").map(|known| known.current);
    assert_eq!(current(&catalog), Some(Digest::of(b"mine")));
    catalog.delete_reconciler("counter");
    let mut elsewhere = catalog.clone();
    catalog.propose_reconciler("counter", strict_type("counter"));
    assert_eq!(current(&catalog), Some(Digest::of(b"counter")));
    elsewhere.merge(&catalog);
    assert_eq!(current(&elsewhere), current(&catalog));
}

#[test]
fn a_copy_of_a_catalog_keeps_its_tables_and_no_digest_outlives_a_change() {
    let read_anew = |catalog: &Catalog| -> Catalog {
        let bytes = format::encode(catalog, format::NEWEST).expect("the newest has everything");
        format::decode(&bytes, format::NEWEST).expect("it was just written")
    };
    let mut catalog = Catalog::default();
    catalog.set_table("carts", definition(3));
    let mut elsewhere = catalog.clone();
    elsewhere.set_table("carts", definition(4));
    let changes: [&dyn Fn(&mut Catalog); 3] = [
        &|catalog| assert!(catalog.merge(&elsewhere)),
        &|catalog| catalog.set_table("carts", definition(5)),
        &|catalog| assert!(catalog.delete_table("carts")),
    ];
    for (keeps_copy, mut catalog) in [(true, read_anew(&catalog)), (false, read_anew(&catalog))] {
        for change in changes {
            let before = catalog.part_digests();
            let copy = keeps_copy.then(|| catalog.clone());
            change(&mut catalog);
            assert_ne!(catalog.part_digests(), before);
            assert_eq!(catalog.part_digests(), read_anew(&catalog).part_digests());
            assert!(copy.is_none_or(|copy| read_anew(&copy).part_digests() == before));
        }
    }
}
