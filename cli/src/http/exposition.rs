//! The text format of Prometheus, version 0.0.4. The metrics themselves are in `metrics`.
//!
//! Invariants
//!  E1. The samples of a metric are together, after one HELP and one TYPE. A scraper would refuse
//!      another page.
//!                                                                          test
//!                                                                          `samples_are_together`
//!  E2. Text in a label or a help text cannot end the line or the label.   test `texts_are_escaped`

use std::fmt::{Display, Write};

/// The prefix of every name.
const PREFIX: &str = "cairnlog_";

/// The page so far: the name and the text of each metric.
#[derive(Debug, Default)]
pub(super) struct Page(Vec<(String, String)>);

impl Page {
    /// Adds a sample. Names that end in `_total` are counters, all others gauges. `labels`: names
    /// and values.
    pub(super) fn add(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let place = self.0.iter().position(|(known, _)| known == name).unwrap_or_else(|| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let help = escaped(help);
            let head = format!("# HELP {PREFIX}{name} {help}\n# TYPE {PREFIX}{name} {kind}\n");
            self.0.push((name.to_owned(), head));
            self.0.len() - 1
        });
        let label = |(label, value): &(&str, &str)| {
            format!("{label}=\"{}\"", escaped(value).replace('"', "\\\""))
        };
        let labels = labels.iter().map(label).collect::<Vec<_>>().join(",");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        // Writing to a string does not fail.
        let _ = writeln!(self.0[place].1, "{PREFIX}{name}{labels} {value}");
    }

    pub(super) fn into_text(self) -> String {
        self.0.into_iter().map(|(_, text)| text).collect()
    }
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_together() {
        let mut page = Page::default();
        page.add("x_total", "How often.", &[("node", "1")], u64::MAX);
        page.add("y_seconds", "How long.", &[], 0.25);
        page.add("x_total", "How often.", &[("node", "2"), ("log", "3")], 1);
        let expected = "# HELP cairnlog_x_total How often.\n\
                        # TYPE cairnlog_x_total counter\n\
                        cairnlog_x_total{node=\"1\"} 18446744073709551615\n\
                        cairnlog_x_total{node=\"2\",log=\"3\"} 1\n\
                        # HELP cairnlog_y_seconds How long.\n\
                        # TYPE cairnlog_y_seconds gauge\n\
                        cairnlog_y_seconds 0.25\n";
        assert_eq!(page.into_text(), expected);
    }

    #[test]
    fn texts_are_escaped() {
        let mut page = Page::default();
        page.add("x", "A \"b\"\\\n.", &[("name", "a\"b\\c\nd")], 1);
        let expected = "# HELP cairnlog_x A \"b\"\\\\\\n.\n\
                        # TYPE cairnlog_x gauge\n\
                        cairnlog_x{name=\"a\\\"b\\\\c\\nd\"} 1\n";
        assert_eq!(page.into_text(), expected);
    }
}
