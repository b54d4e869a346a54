//! `--sweep`: draws how cost, memory and response times grow with the fleet, as SVG.

use std::fmt::Write as _;

use super::figures::{RunFigures, Spread};
use super::report::{BenchReport, number};

const WIDTH: f64 = 380.0;
const HEIGHT: f64 = 230.0;
/// Margins around each panel, for its title and the axis labels.
const LEFT: f64 = 64.0;
const TOP: f64 = 38.0;
const RIGHT: f64 = 18.0;
const BOTTOM: f64 = 34.0;
const COLOURS: [&str; 3] = ["#1f6feb", "#d97706", "#16a34a"];

/// One figure over the fleet sizes.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ChartLine {
    pub(super) name: &'static str,
    /// (servers, value).
    pub(super) points: Vec<(f64, f64)>,
}

/// A chart of one or more figures in the same unit.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Panel {
    /// Includes the unit.
    pub(super) title: &'static str,
    /// Lines beyond the third repeat a colour.
    pub(super) lines: Vec<ChartLine>,
}

/// The charts of a sweep, from the reports of all sizes.
pub(super) fn panels(reports: &[BenchReport]) -> Vec<Panel> {
    let line = |name: &'static str, figure: fn(&RunFigures) -> f64| {
        let point = |report: &BenchReport| {
            let servers = report.setting.servers as f64;
            (servers, Spread::of(report.runs.iter().map(figure)).median)
        };
        ChartLine { name, points: reports.iter().map(point).collect() }
    };
    let panel = |title, lines| Panel { title, lines };
    vec![
        panel("Servers per minute", vec![line("quartermaster", |run| run.per_minute)]),
        panel(
            "CPU time per server, ms",
            vec![
                line("provisioner", |run| ms_per_server(run, run.provisioner.cpu_s)),
                line("helper", |run| ms_per_server(run, run.helpers_cpu_s)),
                line("broker", |run| ms_per_server(run, run.broker.cpu_s)),
            ],
        ),
        panel(
            "Peak memory, MiB",
            vec![
                line("provisioner", |run| run.provisioner.peak_rss_mib),
                line("broker", |run| run.broker.peak_rss_mib),
            ],
        ),
        panel(
            "Response times, ms",
            vec![
                line("/metrics, median", |run| run.metrics_answer.p50_ms),
                line("/metrics, longest", |run| run.metrics_answer.max_ms),
                line("status, longest", |run| run.control_answer.map_or(0.0, |times| times.max_ms)),
            ],
        ),
    ]
}

/// Converts a total in seconds to milliseconds per server.
fn ms_per_server(run: &RunFigures, seconds: f64) -> f64 {
    let servers = run.servers.max(1) as f64;
    seconds * 1000.0 / servers
}

/// All panels, two per row. Titles are constants and the rest are numbers, so nothing has to be escaped.
pub(super) fn svg(panels: &[Panel]) -> String {
    let (rows, columns) = (panels.len().div_ceil(2) as f64, panels.len().min(2) as f64);
    let (width, height) = (WIDTH * columns, HEIGHT * rows);
    let mut text = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" font-size=\"11\">\n\
         <rect width=\"{width}\" height=\"{height}\" fill=\"#ffffff\"/>\n"
    );
    for (position, panel) in panels.iter().enumerate() {
        let (x, y) = (WIDTH * (position % 2) as f64, HEIGHT * (position / 2) as f64);
        let _ = writeln!(text, "<g transform=\"translate({x} {y})\">\n{}</g>", draw_panel(panel));
    }
    text + "</svg>\n"
}

fn draw_panel(panel: &Panel) -> String {
    let all = || panel.lines.iter().flat_map(|line| line.points.iter());
    let (min_x, max_x) =
        all().fold((f64::INFINITY, 1.0_f64), |(min_x, max_x), (x, _)| (min_x.min(*x), max_x.max(*x)));
    let max_y = round_up(all().fold(0.0_f64, |max_y, (_, y)| max_y.max(*y)));
    let (right, bottom) = (WIDTH - RIGHT, HEIGHT - BOTTOM);
    // A logarithmic axis, so that 1,000 and 50,000 servers can be told apart.
    let span = (max_x / min_x.max(1.0)).log10().max(f64::MIN_POSITIVE);
    let x_position = |x: f64| {
        if max_x > min_x {
            LEFT + (right - LEFT) * (x / min_x).log10() / span
        } else {
            f64::midpoint(LEFT, right)
        }
    };
    let y_position = |y: f64| bottom - (bottom - TOP) * y / max_y;
    let mut text = format!("<text x=\"{LEFT}\" y=\"16\" font-weight=\"bold\">{}</text>\n", panel.title);
    for share in [0.0, 0.5, 1.0] {
        let (y, shown) = (y_position(max_y * share), number(max_y * share));
        let _ = writeln!(
            text,
            "<path d=\"M{LEFT} {y:.1}H{right}\" stroke=\"#d0d7de\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{shown}</text>",
            LEFT - 6.0,
            y + 4.0
        );
    }
    if let Some(line) = panel.lines.first() {
        for (x, _) in &line.points {
            let _ = writeln!(
                text,
                "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
                x_position(*x),
                bottom + 16.0,
                number(*x)
            );
        }
    }
    for (position, line) in panel.lines.iter().enumerate() {
        let colour = COLOURS.get(position % COLOURS.len()).copied().unwrap_or_default();
        let points: Vec<String> =
            line.points.iter().map(|(x, y)| format!("{:.1},{:.1}", x_position(*x), y_position(*y))).collect();
        let _ = writeln!(
            text,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>",
            points.join(" ")
        );
        for (x, y) in &line.points {
            let _ = writeln!(
                text,
                "<circle cx=\"{:.1}\" cy=\"{:.1}\" r=\"3\" fill=\"{colour}\"/>",
                x_position(*x),
                y_position(*y)
            );
        }
        let x = LEFT + 130.0 * position as f64;
        let _ = writeln!(text, "<text x=\"{x:.1}\" y=\"30\" fill=\"{colour}\">{}</text>", line.name);
    }
    text
}

/// Rounds up to one, two or five times a power of ten.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    let power = 10_f64.powf(value.log10().floor());
    [1.0, 2.0, 5.0, 10.0].into_iter().map(|step| step * power).find(|round| *round >= value).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn panel() -> Panel {
        let points = vec![(1000.0, 20.0), (5000.0, 21.0), (50_000.0, 40.0)];
        Panel { title: "memory, MiB", lines: vec![ChartLine { name: "provisioner", points }] }
    }

    #[test]
    fn the_picture_is_whole_and_within_its_frame() {
        let picture = svg(&[panel(), panel(), panel()]);
        assert!(picture.starts_with("<svg") && picture.ends_with("</svg>\n"), "{picture}");
        assert_eq!(picture.matches("<g ").count(), picture.matches("</g>").count());
        assert_eq!(picture.matches("<circle").count(), 9);
        // The largest fleet is on the right, and the highest value is below the title.
        let last = format!("cx=\"{:.1}\"", WIDTH - RIGHT);
        assert!(picture.contains(&last) && !picture.contains("NaN") && !picture.contains("inf"), "{picture}");
    }

    #[test]
    fn one_size_alone_can_be_drawn() {
        let points = vec![(1000.0, 0.0)];
        let picture = svg(&[Panel { title: "x", lines: vec![ChartLine { name: "y", points }] }]);
        assert!(!picture.contains("NaN") && !picture.contains("inf"), "{picture}");
    }

    #[test]
    fn axes_end_at_round_numbers() {
        for (value, expected) in [(0.0, 1.0), (37.0, 50.0), (1.0, 1.0), (0.3, 0.5), (60_000.0, 100_000.0)] {
            assert!((round_up(value) - expected).abs() < 1e-9, "{value}");
        }
    }
}
