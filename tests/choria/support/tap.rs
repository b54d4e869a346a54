//! The messages in a network, recorded by the lab's tap.
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;

use super::PATIENCE;
use super::process::Process;

/// One message. Choria messages are decoded.
#[derive(Deserialize, Clone, Debug, Default)]
#[serde(default)]
pub struct Heard {
    ready: bool,
    /// When the tap received it, in Unix milliseconds.
    pub at_ms: i64,
    pub subject: String,
    /// The raw message.
    pub data: String,
    /// The payload of a Choria request or reply, without its envelopes.
    pub payload: String,
    /// The sender according to the inner envelope.
    pub sender: String,
    /// The caller ID of a request.
    pub caller: String,
}

impl Heard {
    /// The payload as JSON; null if it isn't valid.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.payload).unwrap_or_default()
    }
}

#[derive(Default)]
struct Ear {
    heard: Mutex<Vec<Heard>>,
    more: Condvar,
}

/// A running tap with all messages so far.
pub struct Tap {
    ear: Arc<Ear>,
    _process: Process,
}

impl Tap {
    /// Starts the tap and waits until it is subscribed.
    pub fn start(command: &mut Command, log: &Path) -> Self {
        let (process, out) = Process::start_piped(command, log);
        let ear = Arc::new(Ear::default());
        let writer = Arc::clone(&ear);
        // This thread ends with the tap, when its pipe is closed.
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                let heard = serde_json::from_str(&line).expect("a line of the tap");
                writer.heard.lock().unwrap().push(heard);
                writer.more.notify_all();
            }
        });
        let tap = Self { ear, _process: process };
        tap.wait("the tap to listen", 1, |h| h.ready);
        tap
    }

    /// Waits for the `nth` message for which `is` returns true, starting at 1 and including earlier messages.
    ///
    /// # Panics
    /// If it doesn't arrive in time.
    pub fn wait(&self, what: &str, nth: usize, is: impl Fn(&Heard) -> bool) -> Heard {
        self.within(PATIENCE, what, nth, is)
    }

    /// Like [`Self::wait`], with another time limit.
    ///
    /// # Panics
    /// If it doesn't arrive in time.
    pub fn within(&self, limit: Duration, what: &str, nth: usize, is: impl Fn(&Heard) -> bool) -> Heard {
        let deadline = Instant::now() + limit;
        let mut heard = self.ear.heard.lock().unwrap();
        loop {
            if let Some(found) = heard.iter().filter(|h| is(h)).nth(nth - 1) {
                return found.clone();
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                drop(heard);
                panic!("waited {limit:?} for {what}");
            }
            heard = self.ear.more.wait_timeout(heard, left).unwrap().0;
        }
    }

    /// Waits for the `nth` start of a server as `component`.
    pub fn startup(&self, server: &str, component: &str, nth: usize) -> Heard {
        let subject = format!("choria.lifecycle.event.startup.{component}");
        // If the same event arrives in two accounts, count it once.
        let mut seen: Vec<String> = Vec::new();
        let what = format!("{server} to start as {component} ({nth})");
        let deadline = Instant::now() + PATIENCE;
        loop {
            let event = self.within(deadline.saturating_duration_since(Instant::now()), &what, 1, |h| {
                h.subject == subject && is_of(h, server) && !seen.contains(&h.data)
            });
            seen.push(event.data.clone());
            if seen.len() == nth {
                return event;
            }
        }
    }

    /// All messages so far for which `is` returns true.
    pub fn all(&self, is: impl Fn(&Heard) -> bool) -> Vec<Heard> {
        self.ear.heard.lock().unwrap().iter().filter(|h| is(h)).cloned().collect()
    }

    /// All requests for `action` sent to `server`.
    pub fn requests(&self, server: &str, action: &str) -> Vec<Heard> {
        self.all(|h| is_request(h, server, action))
    }

    /// Waits for the `nth` request for `action` to `server`.
    pub fn request(&self, server: &str, action: &str, nth: usize) -> Heard {
        self.wait(&format!("request {nth} for {action} at {server}"), nth, |h| is_request(h, server, action))
    }

    /// Waits for the `nth` reply of `server` to `action`.
    pub fn answer(&self, server: &str, action: &str, nth: usize) -> Heard {
        self.wait(&format!("answer {nth} of {server} to {action}"), nth, |h| {
            h.subject.contains(".reply.") && h.sender == server && h.json()["action"] == action
        })
    }
}

fn is_of(event: &Heard, server: &str) -> bool {
    let event: Value = serde_json::from_str(&event.data).unwrap_or_default();
    event["data"]["identity"] == server
}

fn is_request(h: &Heard, server: &str, action: &str) -> bool {
    h.subject.split_once(".node.").is_some_and(|(_, name)| name == server) && h.json()["action"] == action
}
