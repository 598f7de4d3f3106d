//! An answer as a bar chart in SVG. It has no script, and all text in it is escaped.

use serde_json::Value;

use crate::limits::BARS_MAX;
use crate::runner::QueryAnswer;
use crate::text;

const WIDTH: f64 = 900.0;
const ROW_HEIGHT: usize = 22;
const TITLE_HEIGHT: usize = 44;
/// The labels end here. The bars are between them and the values.
const LABELS_END: f64 = 370.0;
const BARS_WIDTH: f64 = 400.0;
const LABEL_CHARACTERS_MAX: usize = 48;

fn escape(text: &str) -> String {
    text::visible(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// The end of a long label, which is the part of a path that tells it from others.
fn shorten(label: &str) -> String {
    // The letters of East Asia, and emoji, take the room of two.
    let width = |letter: char| if letter >= '\u{2e80}' { 2 } else { 1 };
    let mut used = 0;
    let too_far = label.char_indices().rev().find(|(_, letter)| {
        used += width(*letter);
        used >= LABEL_CHARACTERS_MAX
    });
    too_far.map_or(label.into(), |(at, letter)| format!("…{}", &label[at + letter.len_utf8()..]))
}

/// Drops the bars of directories that are shown again in their parts.
fn without_parents(bars: &mut Vec<(String, i64)>) {
    let paths: Vec<String> = bars.iter().map(|(path, _)| path.clone()).collect();
    bars.retain(|(path, _)| !paths.iter().any(|other| other != path && text::ancestor(other, path, 0).is_some()));
}

/// One bar for each of the first rows. `show` writes a value. The label may be of several columns,
/// joined by `+`. A `/` at its end says that a row includes the rows below it.
pub fn bars(title: &str, answer: &QueryAnswer, (label, value): (&str, &str), show: impl Fn(i64) -> String) -> String {
    let cell =
        |row: &[Value], name: &str| answer.columns.iter().position(|column| column == name).map(|at| row[at].clone());
    let bar = |row: &Vec<Value>| {
        let parts =
            label.trim_end_matches('/').split('+').filter_map(|name| cell(row, name)?.as_str().map(str::to_owned));
        let label = parts.collect::<Vec<_>>().join(" ");
        (label, cell(row, value).and_then(|value| value.as_i64()).unwrap_or(0))
    };
    let mut bars: Vec<(String, i64)> = answer.rows.iter().take(BARS_MAX).map(bar).collect();
    let is_cut = answer.total.rows > bars.len() as u64;
    if label.ends_with('/') {
        without_parents(&mut bars);
    }
    let (low, high) = bars.iter().fold((0, 0), |(low, high), bar| (bar.1.min(low), bar.1.max(high)));
    let x =
        |value: i64| LABELS_END + 10.0 + BARS_WIDTH * (value as f64 - low as f64) / (high as f64 - low as f64).max(1.0);
    let height = TITLE_HEIGHT + ROW_HEIGHT * bars.len() + 12;
    let part = if is_cut { format!(" (the first {})", bars.len()) } else { String::new() };
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" \
         font-family=\"monospace\" font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"12\" y=\"24\" font-size=\"15\" font-family=\"sans-serif\">{}{part}</text>\n",
        escape(title)
    );
    for (at, (label, value)) in bars.iter().enumerate() {
        let (top, left, right) = (TITLE_HEIGHT + ROW_HEIGHT * at, x(0.min(*value)), x(0.max(*value)));
        let (line, width, colour) = (top + 13, (right - left).max(1.0), if *value < 0 { "#d1802f" } else { "#3572b0" });
        svg += &format!(
            "<g><title>{}</title><text x=\"{LABELS_END}\" y=\"{line}\" text-anchor=\"end\">{}</text>\
             <rect x=\"{left:.1}\" y=\"{top}\" width=\"{width:.1}\" height=\"17\" fill=\"{colour}\"/>\
             <text x=\"{:.1}\" y=\"{line}\">{}</text></g>\n",
            escape(label),
            escape(&shorten(&text::visible(label))),
            right + 6.0,
            escape(&show(*value))
        );
    }
    svg + "</svg>\n"
}
