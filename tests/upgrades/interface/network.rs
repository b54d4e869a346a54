//! Loopback ports, and the smallest clients for HTTP and NATS that the tests need.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use regex::Regex;
use serde_json::Value;
use tokio::net::TcpSocket;

use super::facts::Facts;
use super::site::PATIENCE;

/// Labels whose values depend on the site or the build.
const FREE_LABELS: [&str; 9] =
    ["site", "version", "identity", "leader", "le", "quantile", "provider", "election", "revision"];

/// A port that the kernel gives to nobody else. A program that sets `SO_REUSEADDR`, as servers do, can listen on it.
pub struct Port(TcpSocket);

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.local_addr().unwrap().fmt(f)
    }
}

impl Port {
    pub fn reserve() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        Self(socket)
    }

    pub fn connect(&self) -> Option<TcpStream> {
        let stream = TcpStream::connect(self.0.local_addr().unwrap()).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Some(stream)
    }

    /// Sends a GET request. Returns the status and the reader, which is at the start of the body.
    fn get(&self, path: &str) -> Option<(u16, BufReader<TcpStream>)> {
        let mut stream = self.connect()?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {self}\r\n\r\n").as_bytes()).ok()?;
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        Some((head.first()?.split(' ').nth(1)?.parse().ok()?, reader))
    }

    /// Doesn't wait for the body, which may be endless.
    pub fn status(&self, path: &str) -> Option<u16> {
        self.get(path).map(|(status, _)| status)
    }

    /// Empty if nobody listens.
    pub fn body(&self, path: &str) -> String {
        self.get(path).and_then(|(_, reader)| std::io::read_to_string(reader).ok()).unwrap_or_default()
    }

    /// Sends a NATS request and returns the first reply.
    pub fn request(&self, subject: &str, body: &str) -> Value {
        let mut stream = self.connect().unwrap();
        let length = body.len();
        let text = format!(
            "CONNECT {{\"verbose\":false}}\r\nSUB _INBOX.s 1\r\nPUB {subject} _INBOX.s {length}\r\n{body}\r\n"
        );
        stream.write_all(text.as_bytes()).unwrap();
        let mut reader = BufReader::new(stream);
        let mut lines = reader.by_ref().lines().map_while(Result::ok);
        let head =
            lines.find(|line| line.starts_with("MSG ")).unwrap_or_else(|| panic!("no reply on {subject}"));
        serde_json::from_reader(reader.take(head.rsplit(' ').next().unwrap().parse().unwrap())).unwrap()
    }

    /// Records the metrics on this port, with their types, labels and the values of labels.
    pub fn note_metrics(&self, facts: &mut Facts) {
        let label = Regex::new(r#"([a-zA-Z0-9_]+)="((?:[^"\\]|\\.)*)""#).unwrap();
        let text = self.body("/metrics");
        let mut family = "";
        for line in text.lines() {
            if let Some(declared) = line.strip_prefix("# TYPE ") {
                family = declared.split(' ').next().unwrap();
                facts.note("metrics", declared);
            } else if !line.starts_with('#') {
                for (_, [name, value]) in label.captures_iter(line).map(|found| found.extract()) {
                    facts.note("metrics", format!("{family} label {name}"));
                    if !FREE_LABELS.contains(&name) {
                        facts.note("metrics", format!("{family} label {name} = {value}"));
                    }
                }
            }
        }
    }
}
