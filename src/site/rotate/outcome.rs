//! What a run of `rotate` has found and done, as text and as JSON.
//!
//! The command fills one [`Outcome`] as it goes. Each `show_` method sets the fields for `--json` and adds the
//! matching paragraphs of the text, so that the two agree.

use std::collections::BTreeMap;

use quartermaster_actors::model::KeySet;
use quartermaster_common::telemetry::plain_text;
use quartermaster_common::text::counted;
use serde::Serialize;

use super::behind::{Behind, MemberKind};
use super::reported::ReportedKeys;
use crate::site::rotation::{KeyKind, Phase, Rotation};

/// The maximum number of names in a group of the text. Members that are left behind are all named.
const MAX_NAMED: usize = 20;

#[derive(Default, Serialize)]
pub(super) struct Outcome {
    pub ok: bool,
    /// The key whose rotation is under way after this run.
    pub rotation: Option<KeyKind>,
    pub phase: Option<Phase>,
    pub is_rollback: bool,
    /// The brokers, instances and servers that don't have the keys of this phase yet.
    pub behind: Vec<Behind>,
    /// Those that `--force` has passed over, now or in an earlier phase.
    pub left_behind: Vec<Behind>,
    /// Who has which keys. It is only filled outside of a rotation.
    pub holders: Vec<HolderGroup>,
    /// The paragraphs of the text.
    pub notes: Vec<String>,
}

/// Instances with the same keys, or servers with the same keys and state.
#[derive(Serialize)]
pub(super) struct HolderGroup {
    kind: MemberKind,
    keys: KeySet,
    /// The state of the servers; `None` for instances.
    state: Option<&'static str>,
    names: Vec<String>,
}

impl HolderGroup {
    fn paragraph(&self) -> String {
        let Self { kind, keys, state, names } = self;
        let members = count_of_kind(*kind, names.len());
        let title = match state {
            Some(state) => format!("{members}, {state}"),
            None => members,
        };

        let mut lines = vec![format!("{title}: {}", shortened_list(names, MAX_NAMED))];
        for (what, value) in [("signer", &keys.signer), ("roots", &keys.roots), ("token", &keys.token)] {
            lines.push(format!("  {what:<8}{}", plain_text(value.as_deref().unwrap_or("-"), false)));
        }
        lines.join("\n")
    }
}

impl Outcome {
    /// Adds a paragraph to the text.
    pub(super) fn say(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    pub(crate) fn show_phase(&mut self, rotation: &Rotation) {
        self.rotation = Some(rotation.kind);
        self.phase = Some(rotation.phase);
        self.is_rollback = rotation.is_rollback;
        self.say(format!("{rotation}."));
    }

    pub(crate) fn show_behind(&mut self, behind: Vec<Behind>) {
        if !behind.is_empty() {
            self.say(format!("Not updated yet:\n{}", lines_by_reason(&behind, MAX_NAMED)));
        }
        self.behind = behind;
    }

    pub(crate) fn show_left_behind(&mut self, left: Vec<Behind>, rotation: &Rotation) {
        if !left.is_empty() {
            self.say(format!(
                "Skipped with --force:\n{}\n{}",
                lines_by_reason(&left, usize::MAX),
                consequence_of_skipping(rotation)
            ));
        }
        self.left_behind = left;
    }

    /// Groups instances and servers by their keys. An incomplete list makes the command fail.
    pub(crate) fn show_holders(&mut self, reported: ReportedKeys) {
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for report in reported.instances {
            found.entry((MemberKind::Instance, report.own.keys, None)).or_default().push(report.instance);
        }
        for host in reported.servers {
            found
                .entry((MemberKind::Server, host.keys, Some(host.state.name())))
                .or_default()
                .push(host.name);
        }

        for ((kind, keys, state), names) in found {
            let group = HolderGroup { kind, keys, state, names };
            self.say(group.paragraph());
            self.holders.push(group);
        }

        let failures = reported.failed.into_iter().map(|(name, why)| format!("{name}: {why}"));
        for why in failures.chain(reported.why_incomplete) {
            self.ok = false;
            self.say(format!("The list is incomplete: {}", plain_text(&why, false)));
        }
    }

    pub(super) fn text(&self) -> String {
        let notes = self.notes.iter().map(|note| note.trim_end()).filter(|note| !note.is_empty());
        notes.collect::<Vec<_>>().join("\n\n") + "\n"
    }
}

const fn consequence_of_skipping(rotation: &Rotation) -> &'static str {
    match (rotation.kind, rotation.phase) {
        (KeyKind::Signer, _) => "They keep working until their credentials expire.",
        (KeyKind::Ca, Phase::Retire) => {
            "Those that still trust both CAs keep working. The others are locked out; see docs/rotation.md#force."
        }
        (KeyKind::Ca, _) => "They will be locked out of the network; see docs/rotation.md#force.",
        (KeyKind::Token, _) => {
            "Servers with the retired token cannot be renewed, and are locked out when their credentials \
             expire; see docs/rotation.md#force."
        }
    }
}

/// Two lines for each kind of member and reason: how many they are, and their names.
fn lines_by_reason(behind: &[Behind], max_names: usize) -> String {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for member in behind {
        found.entry((member.kind, &member.why)).or_default().push(member.name.clone());
    }

    let mut lines = Vec::new();
    for ((kind, why), names) in found {
        lines.push(format!("  {:<14} {why}", count_of_kind(kind, names.len())));
        lines.push(format!("  {:<14} {}", "", shortened_list(&names, max_names)));
    }
    lines.join("\n")
}

fn count_of_kind(kind: MemberKind, number: usize) -> String {
    match kind {
        MemberKind::Broker => counted(number, "broker", "brokers"),
        MemberKind::Instance => counted(number, "instance", "instances"),
        MemberKind::Server => counted(number, "server", "servers"),
    }
}

fn shortened_list(names: &[String], max_names: usize) -> String {
    match names.split_at_checked(max_names) {
        Some((first, rest)) if !rest.is_empty() => format!("{}, … (--json lists all)", first.join(", ")),
        _ => names.join(", "),
    }
}
