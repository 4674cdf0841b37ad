//! Writes the text format of Prometheus, version 0.0.4.
//!
//! Invariants
//!  EXPOSITION-1. The samples of a metric are contiguous, after one HELP and one TYPE line. A
//!      scraper would reject anything else. Test: `samples_are_together`.
//!  EXPOSITION-2. Label values and help texts are escaped, so they cannot terminate their line or
//!      label. Test: `texts_are_escaped`.

use std::fmt::{Display, Write};
use std::time::Duration;

/// The prefix of every metric's name.
const PREFIX: &str = "cairnlog_";

/// A label of a sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct Label<'a> {
    name: &'static str,
    value: &'a str,
}

impl<'a> Label<'a> {
    pub(super) fn new(name: &'static str, value: &'a str) -> Label<'a> {
        Label { name, value }
    }
}

/// Durations in buckets.
pub(super) struct Histogram<'a> {
    /// The upper bound of each bucket but the last.
    pub(super) bounds: &'a [Duration],
    /// The durations in each bucket, without those in earlier buckets.
    pub(super) counts: &'a [u64],
    pub(super) sum: Duration,
}

/// Collects samples in any order, and groups them by metric.
#[derive(Debug, Default)]
pub(super) struct Exposition {
    /// One entry for each metric, in the order in which the metrics were first added.
    families: Vec<Family>,
}

/// The lines of one metric.
#[derive(Debug)]
struct Family {
    name: String,
    text: String,
}

impl Exposition {
    /// Adds a sample. A metric whose name ends in `_total` is a counter, and any other metric is a
    /// gauge.
    pub(super) fn add(
        &mut self,
        name: &str,
        help: &str,
        labels: &[Label<'_>],
        value: impl Display,
    ) {
        let labels = format_labels(labels);
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let family = self.get_or_add_family(name, help, kind);
        // Writing to a string cannot fail.
        let _ = writeln!(family.text, "{PREFIX}{name}{labels} {value}");
    }

    pub(super) fn add_histogram(
        &mut self,
        name: &str,
        help: &str,
        labels: &[Label<'_>],
        histogram: &Histogram<'_>,
    ) {
        let text = &mut self.get_or_add_family(name, help, "histogram").text;
        let bounds = histogram.bounds.iter().map(|bound| bound.as_secs_f64().to_string());
        let mut total = 0_u64;
        for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(histogram.counts) {
            total += count;
            let mut with_bound = labels.to_vec();
            with_bound.push(Label::new("le", &bound));
            let _ = writeln!(text, "{PREFIX}{name}_bucket{} {total}", format_labels(&with_bound));
        }
        let labels = format_labels(labels);
        let _ = writeln!(text, "{PREFIX}{name}_sum{labels} {}", histogram.sum.as_secs_f64());
        let _ = writeln!(text, "{PREFIX}{name}_count{labels} {total}");
    }

    pub(super) fn into_text(self) -> String {
        self.families.into_iter().map(|family| family.text).collect()
    }

    /// Returns the family with this name. A new family starts with its HELP and TYPE lines.
    fn get_or_add_family(&mut self, name: &str, help: &str, kind: &str) -> &mut Family {
        if let Some(index) = self.families.iter().position(|family| family.name == name) {
            return &mut self.families[index];
        }

        let help = escape(help);
        let text = format!("# HELP {PREFIX}{name} {help}\n# TYPE {PREFIX}{name} {kind}\n");
        self.families.push(Family { name: name.to_owned(), text });
        self.families.last_mut().expect("a family was just added")
    }
}

fn format_labels(labels: &[Label<'_>]) -> String {
    if labels.is_empty() {
        return String::new();
    }
    let pairs: Vec<String> = labels
        .iter()
        .map(|label| format!("{}=\"{}\"", label.name, escape(label.value).replace('"', "\\\"")))
        .collect();
    format!("{{{}}}", pairs.join(","))
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_together() {
        let mut exposition = Exposition::default();
        exposition.add("x_total", "How often.", &[Label::new("node", "1")], u64::MAX);
        exposition.add("y_seconds", "How long.", &[], 0.25);
        exposition.add(
            "x_total",
            "How often.",
            &[Label::new("node", "2"), Label::new("log", "3")],
            1,
        );
        let expected = "# HELP cairnlog_x_total How often.\n\
                        # TYPE cairnlog_x_total counter\n\
                        cairnlog_x_total{node=\"1\"} 18446744073709551615\n\
                        cairnlog_x_total{node=\"2\",log=\"3\"} 1\n\
                        # HELP cairnlog_y_seconds How long.\n\
                        # TYPE cairnlog_y_seconds gauge\n\
                        cairnlog_y_seconds 0.25\n";
        assert_eq!(exposition.into_text(), expected);
    }

    #[test]
    fn buckets_include_the_earlier_ones() {
        let bounds = [Duration::from_millis(250)];
        let histogram = Histogram { bounds: &bounds, counts: &[2, 1], sum: Duration::from_secs(4) };
        let mut exposition = Exposition::default();
        exposition.add_histogram("x", "How long.", &[], &histogram);
        let expected = "# HELP cairnlog_x How long.\n\
                        # TYPE cairnlog_x histogram\n\
                        cairnlog_x_bucket{le=\"0.25\"} 2\n\
                        cairnlog_x_bucket{le=\"+Inf\"} 3\n\
                        cairnlog_x_sum 4\n\
                        cairnlog_x_count 3\n";
        assert_eq!(exposition.into_text(), expected);
    }

    #[test]
    fn texts_are_escaped() {
        let mut exposition = Exposition::default();
        exposition.add("x", "A \"b\"\\\n.", &[Label::new("name", "a\"b\\c\nd")], 1);
        let expected = "# HELP cairnlog_x A \"b\"\\\\\\n.\n\
                        # TYPE cairnlog_x gauge\n\
                        cairnlog_x{name=\"a\\\"b\\\\c\\nd\"} 1\n";
        assert_eq!(exposition.into_text(), expected);
    }
}
