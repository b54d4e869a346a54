//! Formats `tracing` events as log lines. Values are escaped, so that text from hosts, helpers or brokers
//! can't forge lines or fields.

use std::collections::HashMap;
use std::fmt;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use quartermaster_kit::text::is_unsafe;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::LogFormat;
use super::sink::{Sink, priority_prefix};
use crate::telemetry::LogLevel;
use crate::text::json_escape;

/// Writes every event as one line.
pub(crate) struct LogLayer {
    format: LogFormat,
    level: Level,
    sink: Sink,
    now: fn() -> Timestamp,
    is_journal: bool,
    host: Option<String>,
    limit: LineLimit,
}

impl LogLayer {
    /// Writes lines in `format` to `sink`, without events below `level`. For the systemd journal, each line
    /// gets a priority prefix, and text lines have no time. `host` is the value of that field in lines that
    /// don't have one.
    pub(crate) fn new(
        format: LogFormat,
        level: LogLevel,
        sink: Sink,
        is_journal: bool,
        host: Option<&str>,
    ) -> Self {
        let level = match level {
            LogLevel::Debug => Level::DEBUG,
            LogLevel::Info => Level::INFO,
            LogLevel::Warn => Level::WARN,
            LogLevel::Error => Level::ERROR,
        };

        let host = host.map(str::to_owned);
        Self { format, level, sink, now: Timestamp::now, is_journal, host, limit: LineLimit::default() }
    }

    #[cfg(test)]
    pub(super) fn at(mut self, now: fn() -> Timestamp) -> Self {
        self.now = now;
        self
    }

    /// Filters events of libraries, whose low levels may even contain credentials: normally only warnings and
    /// errors are logged. The NATS client logs every failed connection attempt as an error. These are left
    /// out, because our own code for the connection reports them at a limited rate.
    fn is_enabled(&self, target: &str, level: Level) -> bool {
        // In `tracing`, a more verbose level is the greater one.
        let limit = if target.starts_with("quartermaster") {
            self.level
        } else if target == "async_nats::connector" && self.level < Level::DEBUG {
            return false;
        } else if self.level >= Level::DEBUG {
            Level::INFO
        } else {
            self.level.min(Level::WARN)
        };
        level <= limit
    }

    fn write(&self, level: Level, target: &str, fields: &LogFields) {
        let time = format!("{:.3}", (self.now)());
        let component = fields.get("component").unwrap_or_else(|| component_of(target));
        let line = match self.format {
            LogFormat::Json => json_line(&time, level, component, fields),
            LogFormat::Text if self.is_journal => text_line("", level, component, fields),
            LogFormat::Text => text_line(&format!("{time} "), level, component, fields),
        };
        let line = if self.is_journal { priority_prefix(level).to_owned() + &line } else { line };

        // If the log can't be written, there is no other place to report it. Continue without it.
        let _ = (self.sink)(&line);
    }
}

/// The fields of a span or event, in order. A later value replaces an earlier one with the same name.
#[derive(Debug, Default, Clone)]
struct LogFields(Vec<(String, FieldValue)>);

#[derive(Debug, Clone)]
enum FieldValue {
    Text(String),
    /// A number or a boolean, which JSON has without quotes.
    Bare(String),
}

impl FieldValue {
    fn text(&self) -> &str {
        match self {
            Self::Text(text) | Self::Bare(text) => text,
        }
    }
}

impl LogFields {
    fn set(&mut self, name: &str, value: FieldValue) {
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => *old = value,
            None => self.0.push((name.to_owned(), value)),
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.text())
    }

    /// All fields except those with a fixed position in the line.
    fn extra_fields(&self) -> impl Iterator<Item = (&str, &FieldValue)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value))
            .filter(|(name, _)| !["message", "component", "host"].contains(name) && !name.starts_with("log."))
    }
}

impl Visit for LogFields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        let kind = if value.is_finite() { FieldValue::Bare } else { FieldValue::Text };
        self.set(field.name(), kind(value.to_string()));
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field.name(), FieldValue::Bare(value.to_string()));
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field.name(), FieldValue::Bare(value.to_string()));
    }
    fn record_u128(&mut self, field: &Field, value: u128) {
        self.set(field.name(), FieldValue::Bare(value.to_string()));
    }
    fn record_i128(&mut self, field: &Field, value: i128) {
        self.set(field.name(), FieldValue::Bare(value.to_string()));
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field.name(), FieldValue::Bare(value.to_string()));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field.name(), FieldValue::Text(value.to_owned()));
    }
    fn record_error(&mut self, field: &Field, error: &(dyn std::error::Error + 'static)) {
        let mut text = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            let _ = write!(text, ": {cause}");
            source = cause.source();
        }
        self.set(field.name(), FieldValue::Text(text));
    }
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.set(field.name(), FieldValue::Text(format!("{value:?}")));
    }
}

impl<S> Layer<S> for LogLayer
where
    S: Subscriber + for<'s> LookupSpan<'s>,
{
    fn enabled(&self, metadata: &Metadata<'_>, _ctx: Context<'_, S>) -> bool {
        metadata.is_span() || self.is_enabled(metadata.target(), *metadata.level())
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, ctx: Context<'_, S>) {
        if let Some(span) = ctx.span(id) {
            let mut fields = LogFields::default();
            attributes.record(&mut fields);
            span.extensions_mut().replace(fields);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, ctx: Context<'_, S>) {
        if let Some(span) = ctx.span(id)
            && let Some(fields) = span.extensions_mut().get_mut::<LogFields>()
        {
            values.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, ctx: Context<'_, S>) {
        // First, so that floods of events cost little.
        let Some(left_out) = self.limit.admit(event.metadata().callsite(), Instant::now()) else { return };

        let mut event_fields = LogFields::default();
        event.record(&mut event_fields);
        if left_out > 0 {
            event_fields.set("left_out", FieldValue::Bare(left_out.to_string()));
        }

        let level = *event.metadata().level();
        // Events from the `log` crate have their original target in a field.
        let target = event_fields.get("log.target").unwrap_or_else(|| event.metadata().target()).to_owned();
        if !self.is_enabled(&target, level) {
            return;
        }

        // The most specific value of a field wins: the event's own, then that of the innermost span.
        let mut fields = LogFields::default();
        if let Some(host) = &self.host {
            fields.set("host", FieldValue::Text(host.clone()));
        }
        for span in
            ctx.event_scope(event).into_iter().flat_map(tracing_subscriber::registry::Scope::from_root)
        {
            if let Some(of_span) = span.extensions().get::<LogFields>() {
                of_span.0.iter().for_each(|(name, value)| fields.set(name, value.clone()));
            }
        }
        event_fields.0.into_iter().for_each(|(name, value)| fields.set(&name, value));
        self.write(level, &target, &fields);
    }
}

/// `quartermaster_actors::journal::keeper` becomes `journal`; for other crates it is their name.
fn component_of(target: &str) -> &str {
    let mut parts = target.split("::");
    match (parts.next(), parts.next()) {
        // Operators filter logs by these names, so they don't follow the layout of the code.
        (Some("quartermaster_mesh"), Some("broker")) => "bus",
        (Some("quartermaster_mesh"), Some("cli")) => "command",
        (Some("quartermaster_mesh"), Some("client" | "engine")) => "machine",
        (Some("quartermaster_mesh_render"), _) => "files",
        (Some(package), Some(module)) if package.starts_with("quartermaster") => module,
        (Some(name), _) => name,
        _ => target,
    }
}

/// The names that the Choria Provisioner uses for the levels.
const fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "info",
        Level::DEBUG => "debug",
        Level::TRACE => "trace",
    }
}

fn json_line(time: &str, level: Level, component: &str, fields: &LogFields) -> String {
    let mut line = format!(
        "{{\"time\":\"{time}\",\"level\":\"{}\",\"msg\":{},\"component\":{}",
        level_name(level),
        json_text(fields.get("message").unwrap_or_default()),
        json_text(component)
    );

    if let Some(host) = fields.get("host") {
        let _ = write!(line, ",\"host\":{}", json_text(host));
    }

    for (name, value) in fields.extra_fields() {
        // A field must not replace one of the line's own keys.
        let is_reserved = ["time", "level", "msg"].contains(&name);
        let name = json_text(&if is_reserved { format!("field.{name}") } else { name.to_owned() });
        let _ = match value {
            FieldValue::Bare(bare) => write!(line, ",{name}:{bare}"),
            FieldValue::Text(text) => write!(line, ",{name}:{}", json_text(text)),
        };
    }

    line.push_str("}\n");
    line
}

fn text_line(time: &str, level: Level, component: &str, fields: &LogFields) -> String {
    let message = plain_text(fields.get("message").unwrap_or_default(), false);
    let mut line =
        format!("{time}{:<7} {}: {message}", level_name(level).to_uppercase(), plain_text(component, false));

    if let Some(host) = fields.get("host").filter(|host| *host != component) {
        let _ = write!(line, " host={}", plain_text(host, true));
    }
    for (name, value) in fields.extra_fields() {
        let _ = write!(line, " {name}={}", plain_text(value.text(), true));
    }

    line.push('\n');
    line
}

/// Burst size for each kind of line. It is large because thousands of servers may start together.
const BURST: u32 = 5000;
/// After a burst, one line of the same kind is allowed per interval.
const REFILL_EVERY: Duration = Duration::from_millis(50);

/// A rate limit for each kind of line, which is one place in the source code.
#[derive(Debug, Default)]
struct LineLimit(Mutex<HashMap<Identifier, LineKind>>);

#[derive(Debug)]
struct LineKind {
    /// When a full burst of [`BURST`] lines is allowed again.
    refilled_at: Instant,
    left_out: u64,
}

impl LineLimit {
    /// Returns `None` if the line must be left out; otherwise the number of lines left out since the last
    /// one.
    fn admit(&self, kind: Identifier, now: Instant) -> Option<u64> {
        let mut kinds = self.0.lock();
        let kind = kinds.entry(kind).or_insert(LineKind { refilled_at: now, left_out: 0 });

        // A token bucket in one timestamp: each line postpones the time at which it is full again.
        let refilled_at = kind.refilled_at.max(now) + REFILL_EVERY;
        if refilled_at > now + REFILL_EVERY * BURST {
            kind.left_out += 1;
            return None;
        }
        kind.refilled_at = refilled_at;
        Some(std::mem::take(&mut kind.left_out))
    }
}

/// Maximum length of a value in a log line, in bytes. Longer values are truncated.
const MAX_VALUE: usize = 8 * 1024;

/// Truncates `text` and returns the number of removed bytes.
fn truncated(text: &str) -> (&str, usize) {
    let end = text.floor_char_boundary(MAX_VALUE);
    (text.get(..end).unwrap_or_default(), text.len().saturating_sub(end))
}

/// Escapes `text` for a text line. With `quote`, it is quoted if it is empty or contains spaces, quotes,
/// backslashes or `=`.
pub fn plain_text(text: &str, quote: bool) -> String {
    let (shown, _) = truncated(text);
    let quote =
        quote && (shown.is_empty() || shown.contains([' ', '"', '=', '\\']) || shown.contains(is_unsafe));
    escaped(text, quote, |c| format!("\\u{{{:x}}}", c as u32))
}

/// Formats `text` as a JSON string with quotes.
pub(crate) fn json_text(text: &str) -> String {
    escaped(text, true, json_escape)
}

fn escaped(text: &str, quote: bool, escape: fn(char) -> String) -> String {
    let (shown, hidden) = truncated(text);
    let mut out = String::with_capacity(shown.len().saturating_add(2));

    if quote {
        out.push('"');
    }

    for c in shown.chars() {
        match c {
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '"' | '\\' if quote => out.extend(['\\', c]),
            c if is_unsafe(c) => out.push_str(&escape(c)),
            c => out.push(c),
        }
    }

    if hidden > 0 {
        let _ = write!(out, "… ({hidden} more bytes)");
    }
    if quote {
        out.push('"');
    }
    out
}
