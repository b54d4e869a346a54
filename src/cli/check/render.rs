//! Formats configuration errors: one line each for pipes, with the source line for terminals.

use std::fmt::Write as _;

use annotate_snippets::renderer::DecorStyle;
use annotate_snippets::{Annotation, AnnotationKind, Group, Level, Renderer, Snippet};
use quartermaster_common::cli::out::allows_color;
use quartermaster_common::config::{Fault, Faults, Severity};
use quartermaster_common::telemetry::plain_text;

use crate::environment::Environment;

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
            Style::Lines => write_line(&mut text, fault),
            Style::Excerpts { color } => write_excerpt(&mut text, fault, faults, color),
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
    let place = fault.place.map_or_default(|place| format!("{}:{}:", place.line, place.column));
    format!("{}:{place} ", plain_text(&file.to_string_lossy(), false))
}

fn write_line(text: &mut String, fault: &Fault) {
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

/// The source lines with the fault's place underlined, if the text of its file is known.
fn snippet<'a>(fault: &Fault, faults: &'a Faults) -> Option<Snippet<'a, Annotation<'a>>> {
    let (file, place) = fault.file.as_deref().zip(fault.place)?;
    let content = faults.text(file)?;
    let span = place.offset..place.offset.saturating_add(place.length).min(content.len());
    // The renderer panics on a range that is not part of the text.
    content.get(span.clone())?;

    let path = plain_text(&file.to_string_lossy(), false);
    Some(Snippet::source(content).path(path).annotation(AnnotationKind::Primary.span(span)))
}

fn write_excerpt(text: &mut String, fault: &Fault, faults: &Faults, color: bool) {
    let level = match fault.severity {
        Severity::Error => Level::ERROR,
        Severity::Warning => Level::WARNING,
    };
    let snippet = snippet(fault, faults);
    // A snippet shows the location itself.
    let location = if snippet.is_some() { String::new() } else { location(fault) };
    let help = fault.help.as_deref().map(|help| Level::HELP.message(plain_text(help, false)));
    let report =
        Group::with_title(level.primary_title(location + &message(fault))).elements(snippet).elements(help);

    let renderer = if color { Renderer::styled() } else { Renderer::plain() };
    let _ = writeln!(text, "{}\n", renderer.decor_style(DecorStyle::Unicode).render(&[report]));
}

#[cfg(test)]
mod tests {
    use quartermaster_common::config::{FaultKind, TextPosition};

    use super::*;

    fn shown(content: &str, place: TextPosition) -> String {
        let mut faults = Faults::default();
        faults.add_text("rules.yaml".as_ref(), content);
        faults.push(Fault {
            severity: Severity::Error,
            kind: FaultKind::Config,
            file: Some("rules.yaml".into()),
            place: Some(place),
            key: None,
            what: "wrong".to_owned(),
            help: Some("correct it".to_owned()),
        });
        render(&faults, Style::Excerpts { color: false })
    }

    #[test]
    fn excerpt_underlines_the_place() {
        let shown = shown("a: 1\nb: two\n", TextPosition { line: 2, column: 4, offset: 8, length: 3 });
        for part in ["error: wrong", "rules.yaml:2:4", "b: two", "━━━", "help: correct it"] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    #[test]
    fn fault_without_an_excerpt_names_its_line() {
        // Beyond the text, and inside of a character.
        for offset in [200, 1] {
            let shown = shown("é", TextPosition { line: 9, column: 34, offset, length: 1 });
            assert!(shown.contains("rules.yaml:9:34: wrong"), "{shown}");
        }
    }
}
