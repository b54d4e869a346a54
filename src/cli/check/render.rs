//! Formats configuration errors: one line each for pipes, with the source line for terminals.

use std::fmt::Write as _;

use miette::{GraphicalReportHandler, GraphicalTheme, LabeledSpan, MietteDiagnostic, NamedSource, Report};
use quartermaster_common::cli::out::allows_color;
use quartermaster_common::config::{Fault, Faults, Severity};
use quartermaster_common::telemetry::plain_text;

use crate::machine::Environment;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// One line each: `file:line:column: error: key: what; help`.
    Lines,
    /// With the source line, for terminals.
    Excerpts { color: bool },
}

impl Style {
    /// Source lines on a terminal, in colour unless `NO_COLOR` is set or the terminal is dumb; single lines
    /// elsewhere.
    pub(crate) fn of_terminal(is_terminal: bool, env: &dyn Environment) -> Self {
        if is_terminal { Self::Excerpts { color: allows_color(|name| env.get(name)) } } else { Self::Lines }
    }
}

/// Formats all errors and warnings, in their order.
pub(crate) fn render(faults: &Faults, style: Style) -> String {
    let mut text = String::new();
    for fault in faults.list() {
        match style {
            Style::Lines => line(&mut text, fault),
            Style::Excerpts { color } => excerpt(&mut text, fault, faults, color),
        }
    }
    text
}

const fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
    }
}

/// `file:line:column: `, as far as these are known.
fn location(fault: &Fault) -> String {
    let Some(file) = &fault.file else { return String::new() };
    let place = fault.place.map(|place| format!("{}:{}:", place.line, place.column)).unwrap_or_default();
    format!("{}:{place} ", plain_text(&file.to_string_lossy(), false))
}

fn line(text: &mut String, fault: &Fault) {
    text.push_str(&location(fault));
    let _ = write!(text, "{}: {}", severity_name(fault.severity), message(fault));
    if let Some(help) = &fault.help {
        let _ = write!(text, "; {}", plain_text(help, false));
    }
    text.push('\n');
}

fn message(fault: &Fault) -> String {
    let what = plain_text(&fault.what, false);
    match &fault.key {
        Some(key) => format!("`{}`: {what}", plain_text(key, false)),
        None => what,
    }
}

/// Converts a fault for `miette`. Its place is underlined if the text of its file is known.
fn report_of(fault: &Fault, faults: &Faults) -> Report {
    let mut diagnostic = MietteDiagnostic::new(message(fault)).with_severity(match fault.severity {
        Severity::Error => miette::Severity::Error,
        Severity::Warning => miette::Severity::Warning,
    });
    diagnostic.help = fault.help.as_deref().map(|help| plain_text(help, false));

    if let Some(file) = fault.file.as_deref()
        && let Some(place) = fault.place
        && let Some(content) = faults.text(file)
        && place.offset <= content.len()
    {
        let end = place.offset.saturating_add(place.length).min(content.len());
        let label = LabeledSpan::underline(place.offset..end);
        let source = NamedSource::new(file.to_string_lossy(), content.to_owned());
        return Report::new(diagnostic.and_label(label)).with_source_code(source);
    }

    // `miette` only shows the location above a source line, so here it has to be part of the message.
    diagnostic.message.insert_str(0, &location(fault));
    Report::new(diagnostic)
}

/// Appends the fault with its source line, or as a single line if it can't be drawn.
fn excerpt(text: &mut String, fault: &Fault, faults: &Faults, color: bool) {
    let report = report_of(fault, faults);
    let theme = if color { GraphicalTheme::unicode() } else { GraphicalTheme::unicode_nocolor() };
    let handler = GraphicalReportHandler::new_themed(theme)
        .with_context_lines(1)
        .with_links(false)
        .with_wrap_lines(false)
        .without_cause_chain();

    let mut shown = String::new();
    if handler.render_report(&mut shown, report.as_ref()).is_ok() {
        text.push_str(&shown);
        text.push('\n');
    } else {
        line(text, fault);
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_common::config::{FaultKind, TextPosition};

    use super::*;

    #[test]
    fn fault_without_an_excerpt_names_its_line() {
        let mut faults = Faults::default();
        faults.push(Fault {
            severity: Severity::Error,
            kind: FaultKind::Config,
            file: Some("rules.yaml".into()),
            place: Some(TextPosition { line: 9, column: 34, offset: 200, length: 1 }),
            key: None,
            what: "wrong".to_owned(),
            help: None,
        });
        let shown = render(&faults, Style::Excerpts { color: false });
        assert!(shown.contains("rules.yaml:9:34: wrong"), "{shown}");
    }
}
