//! The line charts of the page. Their coordinates are percentages, so that they stretch to any screen.

use minijinja::{Value, context};

use super::span;
use crate::cli::result_printer::number;

/// LIMIT: fewest samples that the width stands for, so that the first few do not fill it.
const MIN_SAMPLES: usize = 60;

/// Returns a chart of `values`, which are `period` seconds apart and end now. NaN leaves a gap in the line.
pub(super) fn chart(
    title: &str,
    unit: &str,
    budget: Option<f64>,
    period: f64,
    values: &[f64],
) -> Value {
    let top = round_up(
        values
            .iter()
            .copied()
            .chain(budget.map(|budget| budget * 1.2))
            .fold(0.0, f64::max),
    );
    let steps = values.len().saturating_sub(1).max(MIN_SAMPLES) as f64;
    let y = |value: f64| 100.0 - value / top * 100.0;
    let mut path = String::new();
    let mut pen = 'M';
    for (age, value) in values.iter().rev().enumerate() {
        if value.is_finite() {
            path += &format!(
                "{pen}{:.1},{:.1}",
                100.0 - age as f64 / steps * 100.0,
                y(*value)
            );
        }
        pen = if value.is_finite() { 'L' } else { 'M' };
    }
    let levels = [top, top / 2.0, 0.0].map(|level| number(level as u64) + unit);
    let ages = [1.0, 0.5].map(|share| span(share * steps * period));
    let budget =
        budget.map(|budget| context! { top => format!("{:.1}", y(budget)), text => span(budget) });
    context! { title, path, levels, ages, budget }
}

/// Returns the next round number whose half is round, too.
fn round_up(value: f64) -> f64 {
    let scale = 10_f64.powf(value.max(1.0).log10().floor());
    ((value / scale / 2.0).ceil() * 2.0).max(2.0) * scale
}
