//! Draws the chart of provisioning rates, with the same numbers as a table, and bars.
//!
//! All are SVG without inline styles, so that the content security policy needn't allow those. In their
//! paths, `M` moves to a point, and `H` and `V` draw a horizontal and a vertical line. The y axis points
//! down.

use std::fmt::Write as _;

use maud::{Html, html};
use quartermaster_common::page::{grouped, time_of_day};

use super::table_head;
use crate::web::rate::{Range, Rate};

/// Size of the plot area in SVG units.
const WIDTH: u64 = 1000;
const HEIGHT: u64 = 100;

/// Links to the other ranges.
pub(super) fn ranges(shown: Range) -> Html {
    html! {
        nav.ranges aria-label="Time range" {
            @for range in Range::ALL {
                a href={ "/?range=" (range.name) "#rate-title" } aria-current=(range == shown) {
                    (range.label)
                }
                " "
            }
        }
    }
}

/// Renders the rates of a range, which are sorted from oldest to newest.
pub(in crate::web) fn chart(range: Range, rates: &[Rate]) -> Html {
    let Some(last) = rates.last() else {
        return html! { p.calm { "The chart appears after the first minute." } };
    };

    let peak = rates.iter().map(|rate| rate.provisioned.max(rate.failed)).max().unwrap_or_default();
    let top = top_of_axis(peak);
    let axes = ChartAxes { range, end: last.unix, top };
    let label = format!(
        "Provisioning rates over the last {}, at most {} servers per minute. The table below has the numbers.",
        range.label,
        grouped(peak)
    );

    html! {
        div.chart {
            div.unit { "servers per minute" }
            div.values aria-hidden="true" {
                span { (grouped(top)) } span { (grouped(top / 2)) } span { "0" }
            }
            svg viewBox="0 0 1000 100" preserveAspectRatio="none" role="img" aria-label=(label) {
                path.grid d=(axes.grid()) {}
                path.provisioned d=(axes.line(rates, |rate| rate.provisioned)) {}
                path.failed d=(axes.line(rates, |rate| rate.failed)) {}
            }
            div.times aria-hidden="true" { @for time in axes.time_labels() { span { (time) } } }
            div.unit { "time, UTC" }
        }
        details data-key="rates" {
            summary { "As a table" }
            table.rates {
                (table_head(&["Until, UTC", "Provisioned per minute", "Failed per minute"]))
                tbody {
                    @for rate in rates.iter().rev() {
                        tr {
                            th scope="row" { (time_of_day(rate.unix)) }
                            td { (grouped(rate.provisioned)) }
                            td { (grouped(rate.failed)) }
                        }
                    }
                }
            }
        }
    }
}

/// Maps times and rates to the plot area.
struct ChartAxes {
    range: Range,
    /// The time at the right edge, in Unix seconds.
    end: i64,
    /// The rate at the upper edge.
    top: u64,
}

impl ChartAxes {
    fn x(&self, seconds_ago: u64) -> u64 {
        WIDTH.saturating_sub(seconds_ago.saturating_mul(WIDTH) / self.range.seconds)
    }

    fn y(&self, rate: u64) -> u64 {
        HEIGHT.saturating_sub(rate.saturating_mul(HEIGHT) / self.top)
    }

    /// The path of one series. Each rate is the average since the previous point, so it is drawn as a step.
    fn line(&self, rates: &[Rate], value: fn(&Rate) -> u64) -> String {
        let mut path = String::new();
        for rate in rates {
            let ago = u64::try_from(self.end.saturating_sub(rate.unix)).unwrap_or_default();
            let x = self.x(ago);
            let y = self.y(value(rate));

            // Writing to a string can't fail.
            if path.is_empty() {
                let _ = write!(path, "M{} {y}H{x}", self.x(ago + self.range.step));
            } else {
                let _ = write!(path, "V{y}H{x}");
            }
        }
        path
    }

    /// The path of three horizontal lines, and of a vertical one at each time label.
    fn grid(&self) -> String {
        let sections = self.range.sections;

        let mut path = format!("M0 0H{WIDTH}M0 {}H{WIDTH}M0 {HEIGHT}H{WIDTH}", HEIGHT / 2);
        for index in 0..=sections {
            let _ = write!(path, "M{} 0V{HEIGHT}", WIDTH * index / sections);
        }
        path
    }

    /// The labels of the time axis, from left to right.
    fn time_labels(&self) -> Vec<String> {
        let sections = self.range.sections;

        let mut labels = Vec::new();
        for index in 0..=sections {
            let ago = i64::try_from(self.range.seconds * (sections - index) / sections).unwrap_or_default();
            labels.push(time_of_day(self.end.saturating_sub(ago)));
        }
        labels
    }
}

/// The smallest round, even number that is at least `peak`.
fn top_of_axis(peak: u64) -> u64 {
    let powers = std::iter::successors(Some(1_u64), |power| power.checked_mul(10));
    let round = powers.flat_map(|power| [2, 4, 6, 10].map(|step| power.saturating_mul(step)));
    round.into_iter().find(|top| *top >= peak).unwrap_or(u64::MAX)
}

/// Width of the bar in SVG units.
const BAR_WIDTH: usize = 1000;
/// Minimum width of a section of the bar.
const MIN_SECTION_WIDTH: usize = BAR_WIDTH / 100;

/// A bar with a section for each state, whose width is proportional to the count. Every section that isn't
/// empty is visible.
pub(in crate::web) fn bar(counts: &[(&'static str, usize)]) -> Html {
    let total = counts.iter().fold(0_usize, |sum, (_, count)| sum.saturating_add(*count));
    let shown: Vec<_> = counts.iter().filter(|(_, count)| *count > 0).collect();
    // The width that remains after every section has its minimum.
    let spare = BAR_WIDTH.saturating_sub(MIN_SECTION_WIDTH.saturating_mul(shown.len()));

    let mut sections = Vec::new();
    let mut x = 0_usize;
    for (state, count) in shown {
        let width = share(*count, total, spare).saturating_add(MIN_SECTION_WIDTH);
        sections.push(html! { rect class=(state) x=(x) y="0" width=(width) height="10" {} });
        x = x.saturating_add(width);
    }

    let label = format!("{total} servers by state");
    html! {
        svg.bar viewBox="0 0 1000 10" preserveAspectRatio="none" role="img" aria-label=(label) {
            @for section in sections { (section) }
        }
    }
}

/// A small bar that shows `part` as a share of `whole`.
pub(in crate::web) fn share_of_bar(part: u64, whole: u64) -> Html {
    let width = part.min(whole).saturating_mul(100).checked_div(whole).unwrap_or_default().max(1);
    html! {
        svg.share viewBox="0 0 100 8" preserveAspectRatio="none" aria-hidden="true" {
            rect x="0" y="0" width=(width) height="8" {}
        }
    }
}

/// `count / total` of `width`, without overflow.
fn share(count: usize, total: usize, width: usize) -> usize {
    let wide = |number: usize| u128::try_from(number).unwrap_or(u128::MAX);
    let share = wide(count).saturating_mul(wide(width)).checked_div(wide(total)).unwrap_or_default();
    usize::try_from(share).unwrap_or(width)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(unix: i64, provisioned: u64, failed: u64) -> Rate {
        Rate { unix, provisioned, failed }
    }

    #[test]
    fn an_axis_ends_at_a_round_number() {
        let tops = [0, 1, 3, 10, 11, 61, 996, 1001, u64::MAX].map(top_of_axis);
        assert_eq!(tops, [2, 2, 4, 10, 20, 100, 1000, 2000, u64::MAX]);
    }

    #[test]
    fn a_line_ends_now_and_begins_where_its_time_lies() {
        let now = 1_700_000_000;
        let chart = chart(Range::HOUR, &[rate(now - 1800, 0, 0), rate(now - 900, 50, 0), rate(now, 100, 25)]);
        let chart = chart.into_string();
        assert!(chart.contains("class=\"provisioned\" d=\"M484 100H500V50H750V0H1000\""), "{chart}");
        assert!(chart.contains("class=\"failed\" d=\"M484 100H500V100H750V75H1000\""), "{chart}");
        assert!(chart.contains("<span>100</span><span>50</span><span>0</span>"), "{chart}");
        assert!(chart.contains("<span>21:13</span><span>21:28</span>"), "{chart}");
        assert!(chart.contains("<th scope=\"row\">22:13</th><td>100</td><td>25</td>"), "{chart}");
    }

    #[test]
    fn without_a_rate_it_says_so() {
        assert!(chart(Range::DAY, &[]).into_string().contains("appears after the first minute"));
    }

    #[test]
    fn one_host_among_many_is_seen_and_the_bar_is_never_too_long() {
        let bar = bar(&[("waiting", 50_000), ("failed", 1), ("serving", 0)]).into_string();
        assert!(bar.contains("<rect class=\"waiting\" x=\"0\" y=\"0\" width=\"989\""), "{bar}");
        assert!(bar.contains("<rect class=\"failed\" x=\"989\" y=\"0\" width=\"10\""), "{bar}");
        assert!(!bar.contains("serving"), "{bar}");
        assert!(super::bar(&[]).into_string().contains("0 servers"));
        assert_eq!(share(usize::MAX, usize::MAX, 1000), 1000);
    }
}
