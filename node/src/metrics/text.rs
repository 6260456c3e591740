//! Formats of the metrics page. Prometheus asks for `OpenMetrics`, while `curl` and `promtool` get
//! the older text format.

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

/// Initial size of the buffer for the page.
const PAGE_CAPACITY_BYTES: usize = 32 * 1024;

/// Format of the metrics page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TextFormat {
    /// `OpenMetrics` 1.0.
    Open,
    /// The Prometheus text format, version 0.0.4.
    Plain,
}

impl TextFormat {
    /// Chooses the format from the value of the `Accept` header.
    pub(super) fn from_accept_header(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") {
            TextFormat::Open
        } else {
            TextFormat::Plain
        }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            TextFormat::Open => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            TextFormat::Plain => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    pub(super) fn render(self, page: &Registry) -> String {
        let mut text = String::with_capacity(PAGE_CAPACITY_BYTES);
        // Writing into a String cannot fail.
        let _ = encode(&mut text, page);

        match self {
            TextFormat::Open => text,
            TextFormat::Plain => to_prometheus_text(&text),
        }
    }
}

/// Translates `OpenMetrics` into the older Prometheus text format. In the older format, the `HELP`
/// and `TYPE` lines of a counter include the suffix `_total`, and there are no info metrics and no
/// units.
fn to_prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = "";

    for line in open_metrics.lines() {
        if let Some(name_and_help) = line.strip_prefix("# HELP ") {
            // Keep the help until the `TYPE` line, which determines the suffix of the name.
            help = name_and_help.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some(name_and_kind) = line.strip_prefix("# TYPE ")
            && let Some((name, kind)) = name_and_kind.split_once(' ')
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            text.push_str(&format!("# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n"));
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::ConstCounter;
    use prometheus_client::metrics::gauge::ConstGauge;
    use prometheus_client::metrics::info::Info;
    use prometheus_client::registry::Unit;

    use super::*;

    #[test]
    fn openmetrics_and_prometheus_text_have_the_same_series() {
        let mut page = Registry::with_prefix("sched");
        page.register("node", "Identity", Info::new(vec![("node", "a\"b".to_owned())]));
        page.register("tasks", "Tasks kept", ConstGauge::new(3u64));
        page.register_with_unit("log_sync", "Time", Unit::Seconds, ConstCounter::new(0.5));

        let open = "# HELP sched_node Identity.\n\
                    # TYPE sched_node info\n\
                    sched_node_info{node=\"a\\\"b\"} 1\n\
                    # HELP sched_tasks Tasks kept.\n\
                    # TYPE sched_tasks gauge\n\
                    sched_tasks 3\n\
                    # HELP sched_log_sync_seconds Time.\n\
                    # TYPE sched_log_sync_seconds counter\n\
                    # UNIT sched_log_sync_seconds seconds\n\
                    sched_log_sync_seconds_total 0.5\n\
                    # EOF\n";
        assert_eq!(
            TextFormat::from_accept_header("application/openmetrics-text;version=1.0.0")
                .render(&page),
            open
        );

        let plain = "# HELP sched_node_info Identity.\n\
                     # TYPE sched_node_info gauge\n\
                     sched_node_info{node=\"a\\\"b\"} 1\n\
                     # HELP sched_tasks Tasks kept.\n\
                     # TYPE sched_tasks gauge\n\
                     sched_tasks 3\n\
                     # HELP sched_log_sync_seconds_total Time.\n\
                     # TYPE sched_log_sync_seconds_total counter\n\
                     sched_log_sync_seconds_total 0.5\n";
        assert_eq!(TextFormat::from_accept_header("*/*").render(&page), plain);
    }
}
