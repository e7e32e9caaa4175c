//! Tests that an incremental run commits without reading the whole backup file.

use super::*;

/// Returns the number of read system calls that this thread has made.
fn read_count() -> u64 {
    let statistics = fs::read_to_string("/proc/thread-self/io").expect("I/O accounting");
    let line = statistics.lines().find_map(|line| line.strip_prefix("syscr: "));
    line.expect("a count").parse().expect("a number")
}

/// Commits a run that stages the items with the ids `first..=last`, and whatever `sql` adds. Returns
/// the reported number of items, and the reads that the commit has made.
fn commit(plan: &BackupPlan, run: i64, (first, last): (u64, u64), sql: &str) -> (u64, u64) {
    let staging_path = plan.file.with_extension("partial");
    let staging_file = BackupFile::open_staging(&staging_path).expect("opens");
    let staging_sql = format!(
        "WITH RECURSIVE ids(id) AS (SELECT {first} UNION ALL SELECT id + 1 FROM ids WHERE id < {last})
         INSERT INTO items (table_name, partition_key, written_at, siblings, backup, id)
             SELECT 't', id, '', 1, {run}, id FROM ids;
         INSERT INTO stored SELECT id, zeroblob(16), zeroblob(16), NULL FROM items;
         INSERT INTO places SELECT 't', 0, CAST(id AS BLOB), id FROM items;
         INSERT INTO tables VALUES ({run}, 't', '{{}}', NULL, 2, 0);
         INSERT INTO notes VALUES ('backup', {run}), ('begun_us', 0);
         {sql}"
    );
    staging_file.execute(&staging_sql).expect("stages");
    let reads_before = read_count();
    let report = commit_run(
        plan,
        &ClusterInfo::default(),
        &[],
        staging_file,
        run > 1,
        RunEnd { now_us: 0, has_data_loss: false },
    );
    (report.expect("commits").items, read_count() - reads_before)
}

#[test]
fn incremental_commit_reads_do_not_grow_with_the_file() {
    let [small_reads, large_reads] = [1_000, 50_000].map(|count| {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = BackupPlan { file: dir.path().join("all.backup"), ..BackupPlan::default() };
        assert_eq!(commit(&plan, 1, (1, count), "").0, count);
        // Replace the last item, add three, and delete one.
        let changes_sql = format!(
            "INSERT INTO replaced VALUES ({count}); DELETE FROM places WHERE id = {count};
             INSERT INTO gone VALUES (7, 't', 0, CAST(7 AS BLOB));"
        );
        let (item_count, reads) = commit(&plan, 2, (count, count + 3), &changes_sql);
        let file = BackupFile::open(&plan.file, false).expect("opens");
        let table = latest_table_backup(&file, "t").expect("reads").expect("a table");
        assert_eq!((item_count, table.items), (count + 2, count + 2));
        let sql = "SELECT count(*) FROM items WHERE backup = 2";
        assert_eq!(file.connection.query_row(sql, [], |row| row.get(0)), Ok(4));
        reads
    });
    assert!(large_reads < 2 * small_reads, "{small_reads} and {large_reads} reads");
}
