//! Charts as inline SVG: timeline lanes and curves that share one time axis.

use std::fmt::Write as _;

use crate::run::history::Micros;

/// Width of a chart, in SVG units.
pub const WIDTH: f64 = 1100.0;
/// Width of the left margin, which holds the labels, in SVG units.
const LEFT: f64 = 110.0;
const RIGHT: f64 = 20.0;
const LANE: f64 = 22.0;
const AXIS: f64 = 22.0;

/// Escapes text for use in HTML or SVG.
pub fn escape_html(text: &str) -> String {
    let mut safe = String::new();
    for letter in text.chars() {
        match letter {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            '\'' => safe.push_str("&#39;"),
            other => safe.push(other),
        }
    }
    safe
}

/// The horizontal time axis of a chart, from the start of the run to `end`.
#[derive(Clone, Copy)]
pub struct TimeAxis {
    pub end: Micros,
}

impl TimeAxis {
    /// Returns the x coordinate of a time.
    pub fn x(self, at: Micros) -> f64 {
        LEFT + (WIDTH - LEFT - RIGHT) * at.min(self.end) as f64 / self.end.max(1) as f64
    }

    /// Returns the interval between axis ticks, in seconds, chosen to give about ten ticks.
    fn step(self) -> u64 {
        let seconds = (self.end / 1_000_000).max(1);
        let steps = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_200, 1_800, 3_600, 7_200];
        steps.into_iter().find(|step| seconds / step <= 12).unwrap_or(14_400)
    }

    fn axis(self, height: f64) -> String {
        let mut svg = String::new();
        for second in (0..=self.end / 1_000_000).step_by(usize::try_from(self.step()).unwrap_or(1)) {
            let x = self.x(second * 1_000_000);
            let minutes = second / 60;
            let rest = second % 60;
            let _ = write!(
                svg,
                "<line class=grid x1={x:.1} x2={x:.1} y1=0 y2={height:.1} /><text class=axis x={x:.1} y={:.1} \
                 text-anchor=middle>{minutes}:{rest:02}</text>",
                height + 15.0
            );
        }
        svg
    }
}

/// A time interval drawn as a bar in one lane of the timeline chart.
pub struct TimelineBar {
    pub from: Micros,
    pub to: Micros,
    pub class: &'static str,
    /// Text shown when the pointer is over the bar.
    pub tooltip: String,
}

/// Renders a timeline with one labeled lane of bars per entry.
pub fn lanes(scale: TimeAxis, lanes: &[(String, Vec<TimelineBar>)]) -> String {
    let height = lanes.len() as f64 * LANE;
    let mut svg = format!("<svg viewBox=\"0 0 {WIDTH} {:.0}\" role=img>{}", height + AXIS, scale.axis(height));
    for (row, (name, bars)) in lanes.iter().enumerate() {
        let y = row as f64 * LANE;
        let _ = write!(
            svg,
            "<text class=lane x={:.0} y={:.1} text-anchor=end>{}</text>",
            LEFT - 8.0,
            y + 15.0,
            escape_html(name)
        );
        for bar in bars {
            let from = scale.x(bar.from);
            let to = scale.x(bar.to);
            let _ = write!(
                svg,
                "<rect class={} x={from:.1} y={:.1} width={:.1} height={:.1} rx=2><title>{}</title></rect>",
                bar.class,
                y + 3.0,
                (to - from).max(2.5),
                LANE - 6.0,
                escape_html(&bar.tooltip)
            );
        }
    }
    svg + "</svg>"
}

/// A named series of values at equal time steps, drawn as a line in a chart.
pub struct ChartSeries<'a> {
    pub name: &'a str,
    pub class: &'static str,
    pub values: Vec<f64>,
}

/// Maps a value and the axis maximum to a height between 0 and 1.
type AxisScaleFn = fn(f64, f64) -> f64;

/// Renders several series in one chart. `marks` are the labeled values of the y axis; the last one is its maximum.
pub fn curves(
    scale: TimeAxis,
    step: Micros,
    height: f64,
    marks: &[(f64, String)],
    measure: AxisScaleFn,
    curves: &[ChartSeries],
) -> String {
    let top = marks.last().map_or(1.0, |(value, _)| *value);
    let y = |value: f64| 6.0 + (height - 6.0) * (1.0 - measure(value, top).clamp(0.0, 1.0));
    let mut svg = format!("<svg viewBox=\"0 0 {WIDTH} {:.0}\" role=img>{}", height + AXIS, scale.axis(height));
    for (value, label) in marks {
        let y = y(*value);
        let _ = write!(
            svg,
            "<line class=grid x1={LEFT} x2={:.0} y1={y:.1} y2={y:.1} /><text class=axis x={:.0} y={:.1} text-anchor=end>{}</text>",
            WIDTH - RIGHT,
            LEFT - 8.0,
            y + 4.0,
            escape_html(label)
        );
    }
    for curve in curves {
        // A series is interrupted where its value is NaN.
        for run in curve.values.iter().enumerate().collect::<Vec<_>>().split(|(_, value)| value.is_nan()) {
            let mut points = String::new();
            for (at, value) in run {
                // Each value is drawn in the middle of its time step.
                let x = scale.x(*at as Micros * step + step / 2);
                let _ = write!(points, "{x:.1},{:.1} ", y(**value));
            }
            let _ = write!(
                svg,
                "<polyline class={} points=\"{points}\"><title>{}</title></polyline>",
                curve.class, curve.name
            );
        }
    }
    svg + "</svg>"
}

/// Scales a value linearly to a height between 0 and 1.
pub fn linear(value: f64, top: f64) -> f64 {
    value / top
}

/// Scales a value logarithmically to a height between 0 and 1. The axis starts at 1.
pub fn logarithmic(value: f64, top: f64) -> f64 {
    value.max(1.0).ln() / top.max(2.0).ln()
}

/// Returns the ticks of a linear axis: zero, a round maximum of at least `most`, and half of that.
pub fn round_marks(most: f64) -> Vec<(f64, String)> {
    let size = 10_f64.powf(most.max(1.0).log10().floor());
    let top = [1.0, 2.0, 5.0, 10.0].into_iter().map(|part| part * size).find(|top| *top >= most).unwrap_or(most);
    [0.0, top / 2.0, top].into_iter().map(|value| (value, format!("{value}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_and_scales() {
        assert_eq!(round_marks(37.0).last().map(|mark| mark.0), Some(50.0));
        assert_eq!(round_marks(0.0).last().map(|mark| mark.0), Some(1.0));
        let scale = TimeAxis { end: 60_000_000 };
        assert!((scale.x(60_000_000) - (WIDTH - RIGHT)).abs() < 0.01 && (scale.x(0) - LEFT).abs() < 0.01);
        assert_eq!((scale.step(), TimeAxis { end: 3_600_000_000 }.step()), (5, 300));
        assert!((logarithmic(1_000.0, 1_000_000.0) - 0.5).abs() < 0.01);
        assert_eq!(escape_html("<a href='x'>&\""), "&lt;a href=&#39;x&#39;&gt;&amp;&quot;");
    }
}
