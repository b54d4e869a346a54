//! Formats configuration errors: one line each for pipes, with the source line for terminals.

use std::fmt::Write as _;

use miette::{GraphicalReportHandler, GraphicalTheme, LabeledSpan, MietteDiagnostic, NamedSource, Report};
use quartermaster_runtime::cli::out::allows_color;
use quartermaster_runtime::config::{Fault, Faults, Severity};
use quartermaster_runtime::telemetry::plain_text;

use crate::machine::Environment;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// One line each: `file:line:column: error: key: what; help`.
    Lines,
    /// With the source line, for terminals.
    Excerpts { color: bool },
}

impl Style {
    /// Source lines on a terminal, in colour unless `NO_COLOR` is set or the terminal is dumb; single lines elsewhere.
    pub(crate) fn of_terminal(is_terminal: bool, env: &dyn Environment) -> Self {
        if is_terminal { Self::Excerpts { color: allows_color(|name| env.get(name)) } } else { Self::Lines }
    }
}

pub fn render(faults: &Faults, style: Style) -> String {
    let mut text = String::new();
    for fault in faults.list() {
        match style {
            Style::Lines => line(&mut text, fault),
            Style::Excerpts { color } => excerpt(&mut text, fault, faults, color),
        }
    }
    text
}

const fn word(severity: Severity) -> &'static str {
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
    let _ = write!(text, "{}: {}", word(fault.severity), message(fault));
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

fn excerpt(text: &mut String, fault: &Fault, faults: &Faults, color: bool) {
    let source = fault.file.as_deref().zip(fault.place).and_then(|(file, place)| {
        let content = faults.text(file)?;
        (place.offset <= content.len()).then(|| (file, place, content.to_owned()))
    });
    let mut message = message(fault);
    // With a source line, the location is shown above it.
    if source.is_none() {
        message.insert_str(0, &location(fault));
    }
    let mut diagnostic = MietteDiagnostic::new(message).with_severity(match fault.severity {
        Severity::Error => miette::Severity::Error,
        Severity::Warning => miette::Severity::Warning,
    });
    diagnostic.help = fault.help.as_deref().map(|help| plain_text(help, false));
    let report = match source {
        None => Report::new(diagnostic),
        Some((file, place, content)) => {
            let end = place.offset.saturating_add(place.length).min(content.len());
            let label = LabeledSpan::underline(place.offset..end);
            Report::new(diagnostic.and_label(label))
                .with_source_code(NamedSource::new(file.to_string_lossy(), content))
        }
    };
    let theme = if color { GraphicalTheme::unicode() } else { GraphicalTheme::unicode_nocolor() };
    let handler = GraphicalReportHandler::new_themed(theme)
        .with_context_lines(1)
        .with_links(false)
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
    use quartermaster_runtime::config::{FaultKind, TextPosition};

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
