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
ABOUT = ("instance", "node", "table", "name", "file")


class Day:
    """Time series with one sample per minute. None marks a missing sample."""

    def __init__(self):
        self.series = {}
        for one in NODES:
            self.add_node(one)
        self.add("kinfold_backup_finished_seconds", lambda at: at // 1440 * 86400, file="all.backup")
        # Routine events that must not alert: a node restart and a one-off read of old changes.
        self.stop("c", 100, 103)
        self.set("kinfold_changes_behind_seconds", 90_000, 200, 211, instance="b")

    def add(self, metric, value, **labels):
        value = value if callable(value) else lambda at, fixed=value: fixed
        self.series[metric, tuple(sorted(labels.items()))] = [value(at) for at in range(MINUTES)]

    def add_node(self, one):
        def add(metric, value, **labels):
            self.add(metric, value, instance=one, job="kinfold", **labels)

        add("up", 1)
        add("kinfold_ready", 1)
        add("kinfold_info", 1, node=one, release="0.2.0", cluster="5f")
        for other in NODES:
            add("kinfold_member_up", 1, node=other)
            add("kinfold_clock_offset_seconds", 0.002 * (ord(other) - ord(one)), node=other)
        for idle in ("under_replicated_partitions", "groups_without_leader", "hints_waiting_seconds", "expired_items_behind_seconds"):
            add(f"kinfold_{idle}", 0)
        add("kinfold_quorums_total", lambda at: 6000 * at, outcome="met")
        # A single quorum failure must not alert.
        add("kinfold_quorums_total", lambda at: int(at > 30), outcome="unmet")
        add("kinfold_requests_total", lambda at: 6000 * at, kind="get", status="200", code="")
        add("kinfold_requests_total", lambda at: int(at > 40), kind="get", status="503", code="overloaded")
        for failure in ("store_failures", "trees_corrected", "strict_rows_differing", "log_lines_dropped"):
            add(f"kinfold_{failure}_total", 0)
        add("kinfold_disk_free_bytes", 60e9)
        add("kinfold_disk_size_bytes", 100e9)
        add("kinfold_store_room_bytes", 0)
        for bound, share in (("0.02", 0.95), ("0.1", 1), ("0.5", 1), ("+Inf", 1)):
            add("kinfold_store_commit_seconds_bucket", lambda at, share=share: 6000 * at * share, le=bound)
        add("kinfold_store_log_bytes", 300e6)
        add("kinfold_exchange_age_seconds", lambda at: at % 2 * 60)
        add("kinfold_changes_behind_seconds", 0, table="feed")
        add("kinfold_reconciler_quarantined", 0, name="cart-union")
        add("kinfold_reconciler_regressed_items", 0, name="cart-union")
        add("kinfold_certificate_days_left", 300)
        add("process_open_fds", 900)
        add("process_max_fds", 65536)

    def set(self, metric, value, since=60, until=MINUTES, **labels):
        """Sets matching series to a constant, or to a function of the minutes after `since`."""
        value = value if callable(value) else lambda at, fixed=value: fixed
        found = [of for (name, has), of in self.series.items() if name == metric and labels.items() <= dict(has).items()]
        assert found, f"no series {metric} {labels}"
        for of in found:
            for at in range(since, until):
                of[at] = value(at - since)

    def stop(self, one, since=60, until=MINUTES):
        """Simulates an outage: scrapes of the node fail, and its peers report it as down."""
        for (name, has), of in self.series.items():
            has = dict(has)
            if has.get("instance") == one:
                for at in range(since, until):
                    of[at] = 0 if name == "up" else None
            elif name == "kinfold_member_up" and has["node"] == one:
                of[since:until] = [0] * (until - since)
            elif name == "kinfold_under_replicated_partitions":
                of[since:until] = [256] * (until - since)
            elif name == "kinfold_hints_waiting_seconds":
                of[since:until] = [60 * at for at in range(until - since)]

    def part(self, one, others):
        """Simulates a network partition between a node and the given peers."""
        for other in others:
            self.set("kinfold_member_up", 0, instance=one, node=other)
            self.set("kinfold_member_up", 0, instance=other, node=one)

    def as_input(self):
        def text(samples):
            return " ".join("_" if sample is None else f"{sample:g}" if abs(sample) < 1e5 else str(int(sample)) for sample in samples)

        def name(metric, labels):
            return metric + "{" + ",".join(f'{key}="{value}"' for key, value in labels) + "}"

        return [{"series": name(*series), "values": text(samples)} for series, samples in self.series.items()]


# Each case is (name, fault injector, evaluation minute, expected alerts).
CASES = []


def case(at, *fires):
    def take(fault):
        CASES.append((fault.__name__, fault, at, set(fires)))
        return fault

    return take


@case(330)
def a_healthy_day(day):
    pass


@case(70, "NodeGone instance=a", "MemberDown node=a")
def a_node_dies(day):
    day.stop("a")


@case(200, "NodeGone instance=a", "MemberDown node=a", "UnderReplicated", "HintsWait instance=b", "HintsWait instance=c")
def a_node_stays_away(day):
    day.stop("a")


@case(75, "MemberDown node=c", "NodeNotReady instance=c")
def a_node_is_cut_off(day):
    day.part("c", "ab")
    day.set("kinfold_ready", 0, instance="c")


@case(75, "MemberDown node=a", "MemberDown node=b")
def two_do_not_hear_each_other(day):
    day.part("a", "b")


@case(75, "NodeGone instance=a", "NodeGone instance=b", "MemberDown node=a", "MemberDown node=b")
def two_of_three_die(day):
    day.stop("a")
    day.stop("b")


@case(75, "NodeGone instance=a", "NodeGone instance=b", "MemberDown node=a", "MemberDown node=b", "StrictTablesStop")
def strict_tables_lose_their_majority(day):
    day.stop("a")
    day.stop("b")
    day.set("kinfold_groups_without_leader", 256, instance="c")


@case(75, "MemberDown node=c", "NodeNotReady instance=c")
def strict_tables_go_on_without_one_that_is_cut_off(day):
    a_node_is_cut_off(day)
    day.set("kinfold_groups_without_leader", 256, instance="c")


@case(80, "TwoClusters")
def a_node_has_a_cluster_of_its_own(day):
    day.series = {
        (metric, tuple((key, "77" if key == "cluster" and has["instance"] == "c" else value) for key, value in labels)): of
        for (metric, labels), of in day.series.items()
        for has in [dict(labels)]
    }


@case(75, "QuorumsUnmet")
def clients_are_refused_for_want_of_copies(day):
    day.set("kinfold_quorums_total", lambda at: 60 * at, instance="a", outcome="unmet")


@case(80, "Overloaded instance=b")
def a_node_is_overloaded(day):
    day.set("kinfold_requests_total", lambda at: 600 * at, instance="b", code="overloaded")


@case(65, "StoreFails instance=b")
def a_disk_fails(day):
    day.set("kinfold_store_failures_total", lambda at: at + 1, instance="b")


@case(90, "CopiesDiffer instance=a")
def a_strict_row_is_missing_on_one_node(day):
    day.set("kinfold_strict_rows_differing_total", 1, instance="a")


@case(90, "RowsWereDamaged instance=b")
def a_damaged_row_was_mended(day):
    day.set("kinfold_trees_corrected_total", 1, instance="b")


@case(80, "DiskFull instance=b")
def a_disk_fills_up(day):
    day.set("kinfold_disk_free_bytes", 9e9, instance="b")


@case(80)
def a_full_disk_was_cleaned_up(day):
    day.set("kinfold_disk_free_bytes", 9e9, instance="b")
    day.set("kinfold_store_room_bytes", 40e9, instance="b")


@case(80, "DiskFull instance=b")
def a_disk_is_full_of_something_else(day):
    day.set("kinfold_disk_free_bytes", 2e9, instance="b")
    day.set("kinfold_store_room_bytes", 40e9, instance="b")


@case(90, "DiskSlow instance=b")
def a_disk_is_slow(day):
    day.set("kinfold_store_commit_seconds_bucket", lambda at: 300 * (at + 60), instance="b", le="0.02")
    day.set("kinfold_store_commit_seconds_bucket", lambda at: 3000 * (at + 60), instance="b", le="0.1")


@case(90, "LogGrows instance=b")
def a_program_holds_a_file_open(day):
    day.set("kinfold_store_log_bytes", 3e9, instance="b")


@case(90, "ClockOff node=b")
def a_clock_is_wrong(day):
    day.set("kinfold_clock_offset_seconds", 300, node="b")
    day.set("kinfold_clock_offset_seconds", -300, instance="b")
    day.set("kinfold_clock_offset_seconds", 0, instance="b", node="b")


@case(150, "ExchangeStopped instance=b")
def a_node_compares_nothing(day):
    day.set("kinfold_exchange_age_seconds", lambda at: 60 * at, instance="b")


@case(90, "ExpiryBehind instance=b")
def items_end_faster_than_they_are_removed(day):
    day.set("kinfold_expired_items_behind_seconds", 7200, instance="b")


@case(120, "ChangesBehind instance=b table=feed")
def one_of_two_readers_falls_behind(day):
    day.set("kinfold_changes_behind_seconds", lambda at: 7200 * (at % 2), instance="b")


@case(70, "ModuleQuarantined instance=b name=cart-union")
def a_module_keeps_failing(day):
    day.set("kinfold_reconciler_quarantined", 1, instance="b")


@case(70, "ModuleRefuses instance=b name=cart-union")
def a_new_version_reads_no_old_items(day):
    day.set("kinfold_reconciler_regressed_items", 12, instance="b")


@case(130, "CertificateEnds instance=b")
def a_certificate_ends(day):
    day.set("kinfold_certificate_days_left", 9, instance="b")


@case(80, "FilesRunOut instance=b")
def connections_pile_up(day):
    day.set("process_open_fds", 60_000, instance="b")


@case(80, "LogLost instance=b")
def nobody_reads_the_log(day):
    day.set("kinfold_log_lines_dropped_total", lambda at: 9 * at, instance="b")


@case(80, "BackupOld file=all.backup")
def no_backup_was_made_last_night(day):
    day.set("kinfold_backup_finished_seconds", -30 * 3600)


@case(130, "BackupMissing")
def nothing_tells_of_backups(day):
    day.set("kinfold_backup_finished_seconds", None)


def as_test(name, fault, at, fires):
    day = Day()
    fault(day)
    samples = []
    for alert, *about in map(str.split, sorted(fires)):
        labels = [("alertname", f"Kinfold{alert}"), *(one.split("=") for one in about)]
        samples.append({"labels": "{" + ",".join(f'{key}="{value}"' for key, value in labels) + "}", "value": 1})
    fired = f'count by (alertname, {", ".join(ABOUT)}) (ALERTS{{alertstate="firing"}})'
    tested = {"expr": fired, "eval_time": f"{at}m", "exp_samples": samples}
    return {"interval": "1m", "name": name, "input_series": day.as_input(), "promql_expr_test": [tested]}


def main():
    promtool = sys.argv[1] if len(sys.argv) > 1 else "promtool"
    rules = sorted(RULES.glob("*.rules.yml"))
    known = {name for file in rules for name in re.findall(r"alert: Kinfold(\w+)", file.read_text())}
    tried = {fired.split()[0] for *_, fires in CASES for fired in fires}
    if known != tried:
        sys.exit(f"untested alerts: {known - tried}; undefined alerts: {tried - known}")
    failed = 0
    for case in CASES:
        with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
            json.dump({"rule_files": list(map(str, rules)), "evaluation_interval": "1m", "tests": [as_test(*case)]}, file)
            file.flush()
            done = subprocess.run([promtool, "test", "rules", file.name], capture_output=True, text=True)
        if done.returncode:
            failed += 1
            print(f"{case[0]}: {done.stdout}{done.stderr}")
    print(f"{len(CASES) - failed} passed, {failed} failed")
    sys.exit(bool(failed))


main()
