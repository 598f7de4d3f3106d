//! Draws latencies as an SVG picture: percentiles across, a logarithmic time upwards.

use std::time::Duration;

const LEFT: f64 = 70.0;
const TOP: f64 = 40.0;
const WIDTH: f64 = 540.0;
const HEIGHT: f64 = 260.0;
/// The time axis shows the powers of ten of milliseconds in this range.
const DECADES: (i32, i32) = (-1, 3);
const COLOURS: [&str; 3] = ["#555555", "#0072b2", "#d55e00"];

/// The latencies of one run.
pub struct Curve {
    label: &'static str,
    sorted: Vec<Duration>,
}

impl Curve {
    pub fn new(label: &'static str, mut times: Vec<Duration>) -> Curve {
        times.sort_unstable();
        Curve { label, sorted: times }
    }

    /// The latency that this share of the requests does not exceed.
    pub fn at(&self, share: f64) -> Duration {
        let rank = (share * self.sorted.len() as f64).ceil() as usize;
        self.sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }
}

/// The position of the percentile with this many nines, from 0 to 3.
fn x(nines: f64) -> f64 {
    LEFT + WIDTH * nines / 3.0
}

fn y(milliseconds: f64) -> f64 {
    let (low, high) = (f64::from(DECADES.0), f64::from(DECADES.1));
    TOP + HEIGHT * (high - milliseconds.log10().clamp(low, high)) / (high - low)
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, words: &str) -> String {
    format!(r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}" fill="{colour}">{words}</text>"#)
}

pub fn svg(curves: &[Curve]) -> String {
    let mut lines = vec![
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 340" font-family="sans-serif" font-size="13">"#
            .into(),
        r#"<rect width="640" height="340" fill="white"/>"#.into(),
        text(LEFT, 22.0, "start", "black", "Latency of A's changes at the server, beside B's storm"),
    ];
    for milliseconds in (DECADES.0..=DECADES.1).map(|decade| 10_f64.powi(decade)) {
        lines.push(format!(r##"<path d="M{LEFT} {:.0}h{WIDTH}" stroke="#ddd"/>"##, y(milliseconds)));
        lines.push(text(LEFT - 8.0, y(milliseconds) + 4.0, "end", "black", &format!("{milliseconds} ms")));
    }
    for (nines, label) in [(2_f64.log10(), "median"), (1.0, "p90"), (2.0, "p99"), (3.0, "p99.9")] {
        lines.push(format!(r##"<path d="M{:.0} {TOP}v{HEIGHT}" stroke="#ddd"/>"##, x(nines)));
        lines.push(text(x(nines), TOP + HEIGHT + 20.0, "middle", "black", label));
    }
    for ((curve, colour), row) in curves.iter().zip(COLOURS).zip(1..) {
        let milliseconds = |share| curve.at(share).as_secs_f64() * 1000.0;
        let point = |nines: f64| format!("{:.0},{:.0}", x(nines), y(milliseconds(1.0 - 0.1_f64.powf(nines))));
        let points: Vec<String> = (0..=60).map(|step| point(f64::from(step) / 20.0)).collect();
        lines.push(format!(
            r#"<polyline points="{}" fill="none" stroke="{colour}" stroke-width="2"/>"#,
            points.join(" ")
        ));
        let legend = format!("{}: p99 {:.1} ms", curve.label, milliseconds(0.99));
        lines.push(text(LEFT + 10.0, TOP + 18.0 * f64::from(row), "start", colour, &legend));
    }
    lines.join("\n") + "\n</svg>\n"
}
