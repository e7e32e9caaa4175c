//! Converts OpenMetrics text to the Prometheus text format, version 0.0.4.
//!
//! In that format, counter family names include the `_total` suffix, and there are no `# UNIT` or
//! `# EOF` lines.

/// Converts OpenMetrics text to the Prometheus 0.0.4 text format.
pub fn from_open_metrics(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    // Buffer each HELP line until its TYPE line, because the type determines the family's name.
    let mut pending_help = None;
    for line in open_metrics.lines() {
        if let Some(help_subject) = line.strip_prefix("# HELP ") {
            pending_help = help_subject.split_once(' ');
        } else if let Some((name, kind)) = parse_type_line(line) {
            let suffix = if kind == "counter" { "_total" } else { "" };
            if let Some((_, help_text)) =
                pending_help.take().filter(|(help_subject, _)| *help_subject == name)
            {
                text.push_str(&format!("# HELP {name}{suffix} {help_text}\n"));
            }
            text.push_str(&format!("# TYPE {name}{suffix} {kind}\n"));
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

fn parse_type_line(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("# TYPE ")?.split_once(' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_family_names_get_total_suffix() {
        let open_metrics = "# HELP hits Hits so far.\n# TYPE hits counter\nhits_total{a=\"# b\"} 3\n\
                    # HELP wait_seconds Time.\n# TYPE wait_seconds histogram\n\
                    # UNIT wait_seconds seconds\nwait_seconds_sum 1.5\nwait_seconds_count 2\n\
                    # TYPE bare gauge\nbare 1\n# EOF\n";
        let expected = "# HELP hits_total Hits so far.\n# TYPE hits_total counter\n\
                     hits_total{a=\"# b\"} 3\n# HELP wait_seconds Time.\n\
                     # TYPE wait_seconds histogram\nwait_seconds_sum 1.5\n\
                     wait_seconds_count 2\n# TYPE bare gauge\nbare 1\n";
        assert_eq!(from_open_metrics(open_metrics), expected);
    }
}
