//! Reads the advice that an operator gets: the remedy that the product prints, and the runbook in the manual.

use std::collections::BTreeMap;

const REASONS: &str = include_str!("../../../docs/reasons.md");
const TROUBLESHOOTING: &str = include_str!("../../../docs/troubleshooting.md");
pub const ADMISSION: &str = include_str!("../../../docs/admission.md");

/// The provisioner's runbooks by their topic, which is a reason or an alert without its prefix.
pub fn runbooks() -> BTreeMap<&'static str, &'static str> {
    let reasons = REASONS.split("\n## ").skip(1);
    let alerts = TROUBLESHOOTING.split("\n### Quartermaster").skip(1);

    let sections = reasons.chain(alerts).filter(|section| !section.starts_with("Mesh"));
    sections.map(|section| section.split_once('\n').unwrap()).collect()
}

/// The command with which the manual retries servers once the cause is removed.
pub fn retry(reason: &str) -> String {
    let introduction = Advice::new(REASONS.split("\n## ").next().unwrap());
    introduction.command("retry --cause helper").replace("helper", reason)
}

pub struct Advice(String);

impl Advice {
    pub fn new(text: &str) -> Self {
        Self(text.to_owned())
    }

    pub fn runbook(topic: &str) -> Self {
        Self::new(runbooks()[topic])
    }

    /// Fills in the placeholder for a server.
    pub fn about(&self, host: &str) -> Self {
        Self(self.0.replace("NAME", host))
    }

    pub fn has(&self, words: &str) -> bool {
        self.0.lines().map(str::trim_start).collect::<Vec<_>>().join(" ").contains(words)
    }

    #[track_caller]
    pub fn says(&self, words: &str) {
        assert!(self.has(words), "{words:?} is not in:\n{}", self.0);
    }

    /// The first command that begins with these arguments.
    #[track_caller]
    pub fn command(&self, arguments: &str) -> String {
        let Some(start) = self.0.find(&format!("quartermaster {arguments}")) else {
            panic!("there is no command {arguments:?} in:\n{}", self.0);
        };
        self.0[start..].split(['`', '\n']).next().unwrap().to_owned()
    }
}
