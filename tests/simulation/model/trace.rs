//! The trace of a simulation. It stays in memory until the end, because the disk may be full meanwhile.

use std::cell::RefCell;
use std::fmt::{Debug, Display, Write as _};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::process::{current_name, elapsed};

#[derive(Default)]
struct Trace {
    text: String,
    messages: usize,
    digest: DefaultHasher,
}

thread_local! {
    static TRACE: RefCell<Trace> = RefCell::default();
    static LISTS_MESSAGES: bool = std::env::var_os("QM_MESSAGES").is_some();
}

pub fn note(who: &str, what: impl Display) {
    let line = format!("{:9.3} {who} {what}\n", elapsed().as_secs_f64());
    TRACE.with_borrow_mut(|trace| trace.text.push_str(&line));
}

/// Payloads are left out, because AWS-LC has its own source of random numbers for keys.
pub fn note_message(sender: &str, subject: &str) {
    if LISTS_MESSAGES.with(|lists| *lists) {
        note(sender, format_args!("sends {subject}"));
    }
    TRACE.with_borrow_mut(|trace| {
        trace.messages += 1;
        (elapsed(), sender, subject).hash(&mut trace.digest);
    });
}

pub fn text() -> String {
    TRACE.with_borrow(|Trace { text, messages, digest }| {
        format!("{text}{messages} messages with the digest {:016x}\n", digest.finish())
    })
}

/// Writes the logs of all processes to the trace.
pub struct Logger;

impl Subscriber for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => write!(line, " {value:?}").unwrap(),
            // Like keys, those of certificates come from the random numbers of AWS-LC.
            "serial" => {}
            name => write!(line, " {name}={value:?}").unwrap(),
        });
        note(&current_name(), line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
