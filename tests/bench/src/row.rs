//! Rows of the benchmark table, with their targets.

use sched_tests::load::Report;
use serde::Serialize;

/// A row of the table.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Name of the measurement.
    pub what: String,
    /// Setting.
    pub setting: String,
    /// Measured figures, with their targets.
    pub figures: Vec<Figure>,
    /// Additional remarks.
    pub beside: String,
    /// Full report, where a load generator ran.
    pub report: Option<Report>,
    /// Cores used by other programs during the measurement.
    pub foreign_cores: Option<f64>,
}

/// A figure and its target.
#[derive(Clone, Debug, Serialize)]
pub struct Figure {
    /// Name, for example `p99`.
    pub name: String,
    /// Unit.
    pub unit: &'static str,
    /// Measured value.
    pub value: f64,
    /// Target, if there is one.
    pub bound: Option<Bound>,
}

/// Target of a figure.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    /// Lower bound.
    AtLeast(f64),
    /// Upper bound.
    AtMost(f64),
}

impl Figure {
    /// Creates a figure without a target.
    pub fn new(name: &str, value: f64, unit: &'static str) -> Self {
        Self { name: name.to_owned(), unit, value, bound: None }
    }

    /// Sets a lower bound.
    #[must_use]
    pub fn at_least(mut self, bound: f64) -> Self {
        self.bound = Some(Bound::AtLeast(bound));
        self
    }

    /// Sets an upper bound.
    #[must_use]
    pub fn at_most(mut self, bound: f64) -> Self {
        self.bound = Some(Bound::AtMost(bound));
        self
    }

    /// Returns the factor by which the target was missed, or `None` if it was met or there is none.
    pub fn miss_factor(&self) -> Option<f64> {
        match self.bound? {
            Bound::AtLeast(bound) if self.value < bound => {
                Some(bound / self.value.max(f64::MIN_POSITIVE))
            }
            Bound::AtMost(bound) if self.value > bound => {
                Some(self.value / bound.max(f64::MIN_POSITIVE))
            }
            _ => None,
        }
    }

    fn format_target(&self) -> String {
        let Self { name, unit, .. } = self;
        match self.bound {
            Some(Bound::AtLeast(bound)) => format!("{name} ≥ {}{unit}", format_number(bound)),
            Some(Bound::AtMost(bound)) => format!("{name} ≤ {}{unit}", format_number(bound)),
            None => String::new(),
        }
    }

    fn format_measurement(&self) -> String {
        let Self { name, unit, value, .. } = self;
        let miss =
            self.miss_factor().map_or_else(String::new, |by| format!(" (**missed**, by {by:.2}×)"));
        format!("{name} {}{unit}{miss}", format_number(*value))
    }
}

/// Formats a value with a precision that suits its size.
pub(super) fn format_number(value: f64) -> String {
    match value.abs() {
        v if v >= 1000.0 => {
            let digits = format!("{value:.0}");
            let (sign, digits) =
                digits.strip_prefix('-').map_or(("", &digits[..]), |rest| ("-", rest));
            let mut out = String::new();
            for (index, digit) in digits.chars().enumerate() {
                if index > 0 && (digits.len() - index) % 3 == 0 {
                    out.push(',');
                }
                out.push(digit);
            }
            format!("{sign}{out}")
        }
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

impl Row {
    /// Creates a row from the report of a load generator.
    pub fn from_report(what: &str, setting: &str, report: Report, figures: Vec<Figure>) -> Self {
        let cost = &report.cost;
        let beside = format!(
            "{:.0} µs of CPU and {:.0} bytes written each, {:.0} MiB at most, {} errors",
            cost.nodes_us_per_op, cost.written_per_op, cost.peak_resident_mib, report.errors
        );
        Self {
            beside,
            foreign_cores: Some(cost.foreign_cores),
            report: Some(report),
            ..Self::new(what, setting, figures)
        }
    }

    /// Creates a row without a report.
    pub fn new(what: &str, setting: &str, figures: Vec<Figure>) -> Self {
        Self {
            what: what.to_owned(),
            setting: setting.to_owned(),
            figures,
            beside: String::new(),
            report: None,
            foreign_cores: None,
        }
    }

    /// Replaces the remarks.
    #[must_use]
    pub fn with_remarks(mut self, text: impl Into<String>) -> Self {
        self.beside = text.into();
        self
    }

    /// Formats the row as Markdown.
    pub fn to_markdown(&self) -> String {
        let join = |parts: Vec<String>| {
            let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
            parts.join(", ")
        };
        let targets = join(self.figures.iter().map(Figure::format_target).collect());
        let measured = join(self.figures.iter().map(Figure::format_measurement).collect());
        let foreign =
            self.foreign_cores.map_or_else(|| "-".to_owned(), |cores| format!("{cores:.2}"));
        let Self { what, setting, beside, .. } = self;
        format!("| {what} | {setting} | {targets} | {measured} | {beside} | {foreign} |")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_target_shows_by_what_factor_it_was_missed() {
        let slow = Figure::new("rate", 5000.0, "/s").at_least(10_000.0);
        assert_eq!(slow.miss_factor(), Some(2.0));
        assert_eq!(slow.format_measurement(), "rate 5,000/s (**missed**, by 2.00×)");
        let late = Figure::new("p99", 75.0, " ms").at_most(50.0);
        assert_eq!(late.miss_factor(), Some(1.5));
        assert_eq!(Figure::new("p99", 50.0, " ms").at_most(50.0).miss_factor(), None);
        assert_eq!(Figure::new("peak", 1.0, " MiB").miss_factor(), None);
        let zero = Figure::new("rate", 0.0, "/s").at_least(1.0);
        assert!(zero.miss_factor().is_some_and(|by| by > 1e6), "zero misses the target too");
    }

    #[test]
    fn number_precision_depends_on_magnitude() {
        let table = [
            (0.123, "0.12"),
            (12.34, "12.3"),
            (123.4, "123"),
            (1234.0, "1,234"),
            (1_234_567.0, "1,234,567"),
        ];
        for (value, text) in table {
            assert_eq!(format_number(value), text);
        }
    }
}
