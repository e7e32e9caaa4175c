#!/usr/bin/env python3
"""Tests the alert rules in deploy/prometheus/ on a healthy cluster and on simulated faults.

    scripts/check-alerts.py [PROMTOOL]

Each case has six hours of metrics from three nodes and the exact set of expected alerts. Both a
missing alert and an unexpected alert fail the test.
"""

import json
import pathlib
import re
import subprocess
import sys
import tempfile

RULES = pathlib.Path(__file__).resolve().parent.parent / "deploy/prometheus"
MINUTES = 360
NODES = "abc"
# The labels that identify the subject of an alert.
SUBJECT_LABELS = ("instance", "node", "table", "name", "file", "replication", "task")


class Scenario:
    """Time series with one sample per minute. None marks a missing sample."""

    def __init__(self):
        self.series = {}
        for node in NODES:
            self.add_node(node)
        self.add("kinfold_backup_finished_seconds", lambda minute: minute // 1440 * 86400, file="all.backup")
        self.add("kinfold_offsite_finished_seconds", 0)
        # Routine events that must not alert: a node restart and a one-off read of old changes.
        self.stop("c", 100, 103)
        self.set("kinfold_changes_behind_seconds", 90_000, 200, 211, instance="b")

    def add(self, metric, value, **labels):
        value = value if callable(value) else lambda minute, fixed=value: fixed
        self.series[metric, tuple(sorted(labels.items()))] = [value(minute) for minute in range(MINUTES)]

    def add_node(self, node):
        def add(metric, value, **labels):
            self.add(metric, value, instance=node, job="kinfold", **labels)

        add("up", 1)
        add("kinfold_ready", 1)
        add("kinfold_info", 1, node=node, release="0.2.0", cluster="5f")
        for other in NODES:
            add("kinfold_member_up", 1, node=other)
            add("kinfold_clock_offset_seconds", 0.002 * (ord(other) - ord(node)), node=other)
            if other != node:
                add("kinfold_strict_replica_lag_seconds", 0, node=other)
        add("kinfold_strict_leaders", 85)
        add("kinfold_strict_blocked_replicas", 0)
        add("kinfold_strict_index_lag_seconds", 0.4)
        add("kinfold_strict_requests_total", lambda minute: 6000 * minute, kind="write")
        add("kinfold_strict_rejections_total", lambda minute: int(minute > 30), reason="quorum_unmet")
        for gauge in ("under_replicated_partitions", "groups_without_leader", "hints_waiting_seconds", "expired_items_behind_seconds"):
            add(f"kinfold_{gauge}", 0)
        add("kinfold_quorums_total", lambda minute: 6000 * minute, outcome="met")
        # A single quorum failure must not alert.
        add("kinfold_quorums_total", lambda minute: int(minute > 30), outcome="unmet")
        add("kinfold_requests_total", lambda minute: 6000 * minute, kind="get", status="200", code="")
        add("kinfold_requests_total", lambda minute: int(minute > 40), kind="get", status="503", code="overloaded")
        for failure in ("store_failures", "trees_corrected", "strict_rows_differing", "log_lines_dropped"):
            add(f"kinfold_{failure}_total", 0)
        add("kinfold_disk_free_bytes", 60e9)
        add("kinfold_disk_size_bytes", 100e9)
        add("kinfold_store_room_bytes", 0)
        for bound, share in (("0.02", 0.95), ("0.1", 1), ("0.5", 1), ("+Inf", 1)):
            add("kinfold_store_commit_seconds_bucket", lambda minute, share=share: 6000 * minute * share, le=bound)
        add("kinfold_store_log_bytes", 300e6)
        add("kinfold_exchange_failing_partitions", lambda minute: minute % 10 // 9)
        add("kinfold_exchange_age_seconds", lambda minute: minute % 2 * 60)
        add("kinfold_changes_behind_seconds", 0, table="feed")
        add("kinfold_reconciler_quarantined", 0, name="cart-union")
        add("kinfold_reconciler_regressed_items", 0, name="cart-union")
        add("kinfold_reconciler_unlawful_tables", 0, name="cart-union")
        add("kinfold_replication_lag_seconds", 0.4, replication="west", table="carts")
        add("kinfold_replication_differing_settings", 0, replication="west", table="carts")
        add("kinfold_replication_failed", 0, replication="west", table="carts")
        for task in ("index_backfill", "replication"):
            add("kinfold_job_stalled_seconds", lambda minute: minute % 5 * 60, task=task, subject="carts")
        add("kinfold_certificate_days_left", 300)
        for key_id, name in (("k1", "shop"), ("k2", "backup")):
            add("kinfold_access_key_days_left", 60, id=key_id, name=name)
        add("process_open_fds", 900)
        add("process_max_fds", 65536)

    def set(self, metric, value, since=60, until=MINUTES, **labels):
        """Sets matching series to a constant, or to a function of the minutes after `since`."""
        value = value if callable(value) else lambda minute, fixed=value: fixed
        matching = [samples for (name, series_labels), samples in self.series.items() if name == metric and labels.items() <= dict(series_labels).items()]
        assert matching, f"no series {metric} {labels}"
        for samples in matching:
            for minute in range(since, until):
                samples[minute] = value(minute - since)

    def stop(self, node, since=60, until=MINUTES):
        """Simulates an outage: scrapes of the node fail, and its peers report it as down."""
        for (name, series_labels), samples in self.series.items():
            series_labels = dict(series_labels)
            if series_labels.get("instance") == node:
                for minute in range(since, until):
                    samples[minute] = 0 if name == "up" else None
            elif name == "kinfold_member_up" and series_labels["node"] == node:
                samples[since:until] = [0] * (until - since)
            elif name == "kinfold_strict_replica_lag_seconds" and series_labels["node"] == node:
                samples[since:until] = [60 * minute for minute in range(until - since)]
            elif name == "kinfold_under_replicated_partitions":
                samples[since:until] = [256] * (until - since)
            elif name == "kinfold_hints_waiting_seconds":
                samples[since:until] = [60 * minute for minute in range(until - since)]

    def partition(self, node, others):
        """Simulates a network partition between a node and the given peers."""
        for other in others:
            self.set("kinfold_member_up", 0, instance=node, node=other)
            self.set("kinfold_member_up", 0, instance=other, node=node)

    def as_input(self):
        def text(samples):
            return " ".join("_" if sample is None else f"{sample:g}" if abs(sample) < 1e5 else str(int(sample)) for sample in samples)

        def name(metric, labels):
            return metric + "{" + ",".join(f'{key}="{value}"' for key, value in labels) + "}"

        return [{"series": name(*series), "values": text(samples)} for series, samples in self.series.items()]


# Each case is (name, fault injector, evaluation minute, expected alerts).
CASES = []


def case(minute, *expected):
    def register(fault):
        CASES.append((fault.__name__, fault, minute, set(expected)))
        return fault

    return register


@case(330)
def healthy_cluster(scenario):
    pass


@case(70, "NodeGone instance=a", "MemberDown node=a")
def node_crash(scenario):
    scenario.stop("a")


@case(200, "NodeGone instance=a", "MemberDown node=a", "UnderReplicated", "HintsWait instance=b", "HintsWait instance=c")
def long_node_outage(scenario):
    scenario.stop("a")


@case(75, "MemberDown node=c", "NodeNotReady instance=c")
def isolated_node(scenario):
    scenario.partition("c", "ab")
    scenario.set("kinfold_ready", 0, instance="c")


@case(75, "MemberDown node=a", "MemberDown node=b")
def partition_between_two_nodes(scenario):
    scenario.partition("a", "b")


@case(75, "NodeGone instance=a", "NodeGone instance=b", "MemberDown node=a", "MemberDown node=b")
def two_nodes_crash(scenario):
    scenario.stop("a")
    scenario.stop("b")


@case(75, "NodeGone instance=a", "NodeGone instance=b", "MemberDown node=a", "MemberDown node=b", "StrictTablesStop")
def strict_tables_lose_quorum(scenario):
    scenario.stop("a")
    scenario.stop("b")
    scenario.set("kinfold_groups_without_leader", 256, instance="c")


@case(75, "MemberDown node=c", "NodeNotReady instance=c")
def strict_tables_tolerate_isolated_node(scenario):
    isolated_node(scenario)
    scenario.set("kinfold_groups_without_leader", 256, instance="c")


@case(80, "ReplicaLag node=c")
def strict_replica_lags(scenario):
    scenario.set("kinfold_strict_replica_lag_seconds", lambda minute: 60 * (minute % 3), node="c")


@case(65, "ReplicasBlocked instance=b")
def fsync_hangs(scenario):
    scenario.set("kinfold_strict_blocked_replicas", 40, instance="b")


@case(70, "IndexLag instance=b")
def global_index_lags(scenario):
    scenario.set("kinfold_strict_index_lag_seconds", lambda minute: 60 * minute, instance="b")


@case(75, "JobStuck task=index_backfill")
def jobs_make_no_progress(scenario: Scenario) -> None:
    scenario.set("kinfold_job_stalled_seconds", lambda minute: 60 * minute)


@case(130, "LeadersUnbalanced instance=a")
def one_node_leads_most_groups(scenario):
    scenario.set("kinfold_strict_leaders", 20)
    scenario.set("kinfold_strict_leaders", 216, instance="a")


@case(130)
def few_groups_in_use(scenario):
    scenario.set("kinfold_strict_leaders", 0)
    scenario.set("kinfold_strict_leaders", 3, instance="a")


@case(80, "StrictRequestsFail")
def strict_quorum_failures(scenario):
    scenario.set("kinfold_strict_rejections_total", lambda minute: 60 * minute, instance="a")


@case(80, "TwoClusters")
def node_in_separate_cluster(scenario):
    scenario.series = {
        (metric, tuple((key, "77" if key == "cluster" and series_labels["instance"] == "c" else value) for key, value in labels)): samples
        for (metric, labels), samples in scenario.series.items()
        for series_labels in [dict(labels)]
    }


@case(75, "QuorumsUnmet")
def quorum_failures(scenario):
    scenario.set("kinfold_quorums_total", lambda minute: 60 * minute, instance="a", outcome="unmet")


@case(80, "Overloaded instance=b")
def node_overloaded(scenario):
    scenario.set("kinfold_requests_total", lambda minute: 600 * minute, instance="b", code="overloaded")


@case(65, "StoreFails instance=b")
def disk_failure(scenario):
    scenario.set("kinfold_store_failures_total", lambda minute: minute + 1, instance="b")


@case(90, "CopiesDiffer instance=a")
def strict_replicas_diverge(scenario):
    scenario.set("kinfold_strict_rows_differing_total", 1, instance="a")


@case(300, "DataLost instance=b")
def unacknowledged_data_loss(scenario):
    scenario.add("kinfold_data_loss", lambda minute: int(minute >= 60), instance="b", job="kinfold")


@case(300, "DataMayBeLost instance=b")
def possible_data_loss(scenario):
    scenario.add(
        "kinfold_data_loss_possible", lambda minute: int(minute >= 60), instance="b", job="kinfold"
    )


@case(90, "DiskUnhealthy instance=b")
def disk_with_read_errors(scenario):
    scenario.add(
        "kinfold_disk_health", lambda minute: 2 * (minute >= 60), instance="b", job="kinfold"
    )


@case(90, "RowsWereDamaged instance=b")
def corrupt_row_repaired(scenario):
    scenario.set("kinfold_trees_corrected_total", 1, instance="b")


@case(80, "DiskFull instance=b")
def low_disk_space(scenario):
    scenario.set("kinfold_disk_free_bytes", 9e9, instance="b")


@case(80)
def low_disk_space_with_free_database_pages(scenario):
    scenario.set("kinfold_disk_free_bytes", 9e9, instance="b")
    scenario.set("kinfold_store_room_bytes", 40e9, instance="b")


@case(80, "DiskFull instance=b")
def no_disk_space_for_wal(scenario):
    scenario.set("kinfold_disk_free_bytes", 2e9, instance="b")
    scenario.set("kinfold_store_room_bytes", 40e9, instance="b")


@case(90, "DiskSlow instance=b")
def slow_disk(scenario):
    scenario.set("kinfold_store_commit_seconds_bucket", lambda minute: 300 * (minute + 60), instance="b", le="0.02")
    scenario.set("kinfold_store_commit_seconds_bucket", lambda minute: 3000 * (minute + 60), instance="b", le="0.1")


@case(90, "LogGrows instance=b")
def wal_growth(scenario):
    scenario.set("kinfold_store_log_bytes", 3e9, instance="b")


@case(90, "ClockOff node=b")
def clock_skew(scenario):
    scenario.set("kinfold_clock_offset_seconds", 300, node="b")
    scenario.set("kinfold_clock_offset_seconds", -300, instance="b")
    scenario.set("kinfold_clock_offset_seconds", 0, instance="b", node="b")


@case(150, "ExchangeStopped instance=b")
def anti_entropy_stalled(scenario):
    scenario.set("kinfold_exchange_age_seconds", lambda minute: 60 * minute, instance="b")


@case(90, "ExchangeFailing instance=b")
def anti_entropy_failing(scenario: Scenario) -> None:
    scenario.set("kinfold_exchange_failing_partitions", 2, instance="b")


@case(90, "ExpiryBehind instance=b")
def ttl_deletion_lag(scenario):
    scenario.set("kinfold_expired_items_behind_seconds", 7200, instance="b")


@case(120, "ChangesBehind instance=b table=feed")
def one_of_two_consumers_lags(scenario):
    scenario.set("kinfold_changes_behind_seconds", lambda minute: 7200 * (minute % 2), instance="b")


@case(70, "ReplicationLag replication=west table=carts")
def source_cluster_unreachable(scenario):
    scenario.set("kinfold_replication_lag_seconds", lambda minute: 60 * minute)


@case(70)
def one_node_has_stale_replication_status(scenario):
    scenario.set("kinfold_replication_lag_seconds", lambda minute: 60 * minute, instance="b")


@case(70, "ReplicationFailed replication=west table=carts")
def replication_failed(scenario):
    source_cluster_unreachable(scenario)
    scenario.set("kinfold_replication_failed", 1)


@case(100, "ReplicationSettingsDiffer replication=west table=carts")
def replication_settings_differ(scenario):
    scenario.set("kinfold_replication_differing_settings", 2)


@case(70, "ModuleQuarantined instance=b name=cart-union")
def module_quarantined(scenario):
    scenario.set("kinfold_reconciler_quarantined", 1, instance="b")


@case(70, "ModuleRefuses instance=b name=cart-union")
def new_module_version_rejects_old_items(scenario):
    scenario.set("kinfold_reconciler_regressed_items", 12, instance="b")


@case(63, "ModuleUnlawful instance=b name=cart-union")
def audit_finds_a_violation(scenario):
    scenario.set("kinfold_reconciler_unlawful_tables", 1, instance="b")


@case(130, "CertificateEnds instance=b")
def certificate_expiring(scenario):
    scenario.set("kinfold_certificate_days_left", 9, instance="b")


@case(130, "AccessKeyExpires name=shop")
def access_key_expiring(scenario):
    scenario.set("kinfold_access_key_days_left", 9, id="k1")


@case(80, "FilesRunOut instance=b")
def file_descriptors_near_limit(scenario):
    scenario.set("process_open_fds", 60_000, instance="b")


@case(80, "LogLost instance=b")
def log_lines_dropped(scenario):
    scenario.set("kinfold_log_lines_dropped_total", lambda minute: 9 * minute, instance="b")


@case(80, "BackupOld file=all.backup")
def backup_overdue(scenario):
    scenario.set("kinfold_backup_finished_seconds", -30 * 3600)


@case(130, "BackupMissing")
def backup_metric_missing(scenario):
    scenario.set("kinfold_backup_finished_seconds", None)


@case(80, "OffsiteBackupOld")
def offsite_backup_overdue(scenario: Scenario) -> None:
    scenario.set("kinfold_offsite_finished_seconds", -30 * 3600)


@case(130, "OffsiteBackupMissing")
def offsite_backup_metric_missing(scenario: Scenario) -> None:
    scenario.set("kinfold_offsite_finished_seconds", None)
    scenario.add("kube_cronjob_status_last_successful_time", 0, cronjob="unrelated")


@case(130)
def offsite_cronjob_succeeds(scenario: Scenario) -> None:
    scenario.set("kinfold_offsite_finished_seconds", None, since=0)
    scenario.add("kube_cronjob_status_last_successful_time", 0, cronjob="kinfold-offsite")
    scenario.add("kube_cronjob_status_last_successful_time", -30 * 3600, cronjob="unrelated")


@case(80, "OffsiteBackupOld")
def offsite_cronjob_overdue(scenario: Scenario) -> None:
    offsite_cronjob_succeeds(scenario)
    scenario.set("kube_cronjob_status_last_successful_time", -30 * 3600, cronjob="kinfold-offsite")


def as_test(name, fault, minute, expected):
    scenario = Scenario()
    fault(scenario)
    samples = []
    for alert, *subject in map(str.split, sorted(expected)):
        labels = [("alertname", f"Kinfold{alert}"), *(pair.split("=") for pair in subject)]
        samples.append({"labels": "{" + ",".join(f'{key}="{value}"' for key, value in labels) + "}", "value": 1})
    query = f'count by (alertname, {", ".join(SUBJECT_LABELS)}) (ALERTS{{alertstate="firing"}})'
    assertion = {"expr": query, "eval_time": f"{minute}m", "exp_samples": samples}
    return {"interval": "1m", "name": name, "input_series": scenario.as_input(), "promql_expr_test": [assertion]}


def main():
    promtool = sys.argv[1] if len(sys.argv) > 1 else "promtool"
    rules = sorted(RULES.glob("*.rules.yml"))
    defined = {name for file in rules for name in re.findall(r"alert: Kinfold(\w+)", file.read_text())}
    covered = {alert.split()[0] for *_, expected in CASES for alert in expected}
    if defined != covered:
        sys.exit(f"untested alerts: {defined - covered}; undefined alerts: {covered - defined}")
    failed = 0
    for case in CASES:
        with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
            json.dump({"rule_files": list(map(str, rules)), "evaluation_interval": "1m", "tests": [as_test(*case)]}, file)
            file.flush()
            result = subprocess.run([promtool, "test", "rules", file.name], capture_output=True, text=True)
        if result.returncode:
            failed += 1
            print(f"{case[0]}: {result.stdout}{result.stderr}")
    print(f"{len(CASES) - failed} passed, {failed} failed")
    sys.exit(bool(failed))


main()
