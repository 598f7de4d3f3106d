//! Draws rates and memory against the size of the tree, as two panels of an SVG picture.

use super::{GrowthPoint, MEMORIES, RATES, SHARE_MIN};

const TOP: f64 = 64.0;
const WIDTH: f64 = 290.0;
const HEIGHT: f64 = 220.0;
const COLOURS: [&str; 4] = ["#0072b2", "#d55e00", "#009e73", "#555555"];

/// One panel. Each series has a value for each size.
struct Panel<'a> {
    left: f64,
    title: &'a str,
    series: Vec<(&'a str, Vec<f64>)>,
    bound: Option<f64>,
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, words: &str) -> String {
    format!("<text x=\"{x:.0}\" y=\"{y:.0}\" text-anchor=\"{anchor}\" fill=\"{colour}\">{words}</text>\n")
}

/// 1, 2 or 5 times a power of ten, so that at most five steps reach `highest`.
fn step(highest: f64) -> f64 {
    let power = 10_f64.powf((highest / 5.0).log10().floor());
    [1.0, 2.0, 5.0].map(|factor| factor * power).into_iter().find(|step| 5.0 * step >= highest).unwrap_or(10.0 * power)
}

impl Panel<'_> {
    fn draw(&self, sizes: &[f64]) -> String {
        let highest = self.series.iter().flat_map(|(_, values)| values).fold(1.0, |high, value| value.max(high));
        let (step, left) = (step(highest), self.left);
        let steps = (highest / step).ceil();
        let decades = (sizes[sizes.len() - 1] / sizes[0]).log10().max(f64::EPSILON);
        let x = |size: f64| left + WIDTH * (size / sizes[0]).log10() / decades;
        let y = |value: f64| TOP + HEIGHT * (1.0 - value / (steps * step));
        let mut svg = text(left, 22.0, "start", "black", self.title);
        for value in (0..=steps as u32).map(|n| f64::from(n) * step) {
            svg += &format!("<path d=\"M{left} {:.0}h{WIDTH}\" stroke=\"#ddd\"/>\n", y(value));
            svg += &text(left - 8.0, y(value) + 4.0, "end", "black", &(value as f32).to_string());
        }
        for size in sizes {
            svg += &text(x(*size), TOP + HEIGHT + 20.0, "middle", "black", &(size / 1e6).to_string());
        }
        svg += &text(left + WIDTH / 2.0, TOP + HEIGHT + 42.0, "middle", "black", "million files");
        if let Some(bound) = self.bound {
            svg += &format!("<path d=\"M{left} {:.0}h{WIDTH}\" stroke=\"black\" stroke-dasharray=\"4\"/>\n", y(bound));
        }
        for (((name, values), colour), column) in self.series.iter().zip(COLOURS).zip(0..) {
            let points = sizes.iter().zip(values).map(|(size, value)| format!("{:.0},{:.0} ", x(*size), y(*value)));
            let points: String = points.collect();
            svg += &format!("<polyline points=\"{points}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>\n");
            svg += &text(left + 64.0 * f64::from(column), 46.0, "start", colour, name);
        }
        svg
    }
}

/// `points` is not empty, and its sizes ascend.
pub fn svg(points: &[GrowthPoint]) -> String {
    let sizes: Vec<f64> = points.iter().map(|point| point.files as f64).collect();
    let shares = |at: usize| points.iter().map(|point| point.shares[at]).collect();
    let peaks = |at: usize| points.iter().map(|point| point.mebibytes[at]).collect();
    let series = RATES.into_iter().zip((0..).map(shares)).collect();
    let rates = Panel { left: 50.0, title: "Rate, as a share of the first", series, bound: Some(SHARE_MIN) };
    let series = MEMORIES.into_iter().zip((0..).map(peaks)).collect();
    let memory = Panel { left: 420.0, title: "Peak memory, MiB", series, bound: None };
    let frame =
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 740 340" font-family="sans-serif" font-size="13">"#;
    let panels = rates.draw(&sizes) + &memory.draw(&sizes);
    format!("{frame}\n<rect width=\"740\" height=\"340\" fill=\"white\"/>\n{panels}</svg>\n")
}
