//! The first table of `README.md` as an SVG image: bars for throughput and for latency.
//!
//! The image has its own background, so it is readable on light and on dark pages. Bars start at
//! zero, and each has its figure beside it.

use cairnlog_benches::report::Unit;

use crate::headline::{Line, milliseconds};
use crate::workload::Kind;

// Lengths are in pixels.
const WIDTH: f64 = 860.0;
const MARGIN: f64 = 20.0;
const FIRST_BAR_Y: f64 = 96.0;
const LINE_HEIGHT: f64 = 32.0;
const BAR_HEIGHT: f64 = 20.0;
const BAR_WIDTH_MAX: f64 = 220.0;
/// From the top of a bar to the baseline of its texts.
const BASELINE: f64 = 15.0;
const FOOTER_HEIGHT: f64 = 40.0;

const TEXT_COLOR: &str = "#1f2328";
const NOTE_COLOR: &str = "#59636e";
const CAIRNLOG_COLOR: &str = "#0969da";
const PEER_COLOR: &str = "#818b98";

/// One column of bars.
struct Panel {
    x: f64,
    title: &'static str,
    note: &'static str,
    value: fn(&Line) -> f64,
    label: fn(f64) -> String,
}

const PANELS: [Panel; 2] = [
    Panel {
        x: 250.0,
        title: "Appends per second",
        note: "128 in flight; more is better",
        value: |line| line.appends_per_second,
        label: |value| Unit::AppendsPerSecond.show(value),
    },
    Panel {
        x: 560.0,
        title: "Median latency",
        note: "1 in flight; less is better",
        value: |line| line.lone_p50_ns,
        label: milliseconds,
    },
];

/// Draws the lines.
pub(crate) fn svg(lines: &[Line]) -> String {
    let mut elements = Vec::new();
    let mut y = FIRST_BAR_Y;
    for line in lines {
        elements.push(text(MARGIN, y + BASELINE, "", &line.kind.name().replace('`', "")));
        y += LINE_HEIGHT;
    }
    for panel in &PANELS {
        elements.extend(panel.draw(lines));
    }

    let title = "Appends of 100 B to a stream on three nodes, all on one machine";
    elements.push(text(MARGIN, 30.0, r#" font-size="16" font-weight="600""#, title));
    let legend = "Filled bars: synced to disk on two nodes before the acknowledgement. \
                  Empty bars: not synced.";
    elements.push(note(MARGIN, y + MARGIN, legend));

    let height = y + FOOTER_HEIGHT;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" font-family="Helvetica, Arial, sans-serif" font-size="14" fill="{TEXT_COLOR}">
<title>{title}</title>
<rect width="100%" height="100%" rx="8" fill="#f6f8fa"/>
{}
</svg>
"##,
        elements.join("\n")
    )
}

impl Panel {
    fn draw(&self, lines: &[Line]) -> Vec<String> {
        let mut elements = vec![
            text(self.x, FIRST_BAR_Y - 30.0, r#" font-weight="600""#, self.title),
            note(self.x, FIRST_BAR_Y - 13.0, self.note),
        ];
        let value_max = lines.iter().map(self.value).fold(f64::MIN_POSITIVE, f64::max);
        let mut y = FIRST_BAR_Y;
        for line in lines {
            let value = (self.value)(line);
            let width = value / value_max * BAR_WIDTH_MAX;
            elements.push(bar(self.x, y, width, line.kind));
            elements.push(text(self.x + width + 8.0, y + BASELINE, "", &(self.label)(value)));
            y += LINE_HEIGHT;
        }
        elements
    }
}

fn bar(x: f64, y: f64, width: f64, kind: Kind) -> String {
    let color = if kind == Kind::Cairnlog { CAIRNLOG_COLOR } else { PEER_COLOR };
    let fill = if kind == Kind::NatsDefault { "none" } else { color };
    format!(
        r#"<rect x="{x}" y="{y}" width="{width:.1}" height="{BAR_HEIGHT}" fill="{fill}" stroke="{color}"/>"#
    )
}

fn note(x: f64, y: f64, words: &str) -> String {
    text(x, y, &format!(r#" font-size="13" fill="{NOTE_COLOR}""#), words)
}

/// `words` must not contain characters that XML escapes.
fn text(x: f64, y: f64, attributes: &str, words: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y}"{attributes}>{words}</text>"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_proportional_and_only_synced_ones_are_filled() {
        let line = |kind, appends_per_second| Line {
            kind,
            appends_per_second,
            loaded_p99_ns: 1e6,
            lone_p50_ns: 1e6,
            lone_p99_ns: 1e6,
        };
        let image = svg(&[line(Kind::Cairnlog, 80e3), line(Kind::NatsDefault, 20e3)]);
        assert!(image.contains(r##"x="250" y="96" width="220.0" height="20" fill="#0969da""##));
        assert!(image.contains(r#"x="250" y="128" width="55.0" height="20" fill="none""#));
    }
}
