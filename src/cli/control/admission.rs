//! Formats the replies about admission, for `invite`, `invitations`, `removed`, `hosts` and `host`.
//!
//! Every instance replies, so lists are merged.

use std::cmp::Reverse;
use std::fmt::Write as _;

use quartermaster_actors::admission::{InvitationView, Labels, ListedInvitation, RemovedMachine};
use quartermaster_actors::model::HostState;
use quartermaster_actors::scheduler::HostView;
use quartermaster_common::cli::{list, table};
use quartermaster_common::clock::rfc3339;
use quartermaster_common::text::counted;

use super::show::readable;
use crate::api::client::InstanceReplies;
use crate::api::{ChangeReport, HostsReport, InvitationsReport, NewInvitation, RemovedReport};

/// How many commands `hosts` prints below its list.
const MAX_COMMANDS: usize = 5;

fn format_labels(labels: &Labels) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

fn new_invitation(replies: &InstanceReplies) -> Option<NewInvitation> {
    readable::<ChangeReport>(replies).find_map(|report| report.invited)
}

/// The output of `invite`: only the file that invited machines must present, so that it can be redirected.
pub(super) fn invitation_text(replies: &InstanceReplies) -> String {
    new_invitation(replies).and_then(|invited| invited.file).map_or_default(|file| file + "\n")
}

/// The table of valid invitations, with the latest expiry first.
pub(super) fn invitations_table(replies: &InstanceReplies) -> String {
    let mut all: Vec<_> =
        readable::<InvitationsReport>(replies).flat_map(|report| report.invitations).collect();

    // Several instances may list one invitation. The entry with the most uses is the latest, and is kept.
    all.sort_by_cached_key(|ListedInvitation { invitation, .. }| {
        (Reverse(invitation.expires), invitation.id.clone(), Reverse(invitation.used))
    });
    all.dedup_by(|a, b| a.invitation.id == b.invitation.id);

    let mut table = table(&["id", "names", "used", "expires", "labels", "by"]);
    for listed in all {
        let InvitationView { id, name, uses, used, expires, labels: given, by } = listed.invitation;
        let kind = if listed.ephemeral { ", ephemeral" } else { "" };
        table.add_row([
            id,
            name,
            format!("{used} of {uses}{kind}"),
            rfc3339(expires),
            format_labels(&given),
            by,
        ]);
    }
    list(table)
}

/// The table of removed machines, with the latest first.
pub(super) fn removed_table(replies: &InstanceReplies) -> String {
    let mut all: Vec<_> = readable::<RemovedReport>(replies).flat_map(|report| report.machines).collect();
    all.sort_by_cached_key(|machine| (Reverse(machine.at), machine.name.clone(), machine.key.clone()));
    all.dedup();

    let unknown = || "unknown".to_owned();
    let mut table = table(&["name", "key", "state", "since", "credentials expire", "by", "why"]);
    for RemovedMachine { name, key, revoked, at, by, why, expires, .. } in all {
        let state = if revoked { "revoked" } else { "removed" };
        let expires = expires.map_or_else(unknown, rfc3339);
        table.add_row([name, key.unwrap_or_else(unknown), state.to_owned(), rfc3339(at), expires, by, why]);
    }
    list(table)
}

/// The lines for standard error that follow the output of this operation.
pub(super) fn remarks(operation: &str, replies: &InstanceReplies) -> Vec<String> {
    match operation {
        "invite" => invite_remarks(replies),
        "invitations" => invitations_remarks(replies),
        "removed" => removed_remarks(replies),
        "hosts" => accept_commands(replies),
        _ => Vec::new(),
    }
}

/// A summary of the new invitation, and the warnings of the instances.
fn invite_remarks(replies: &InstanceReplies) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(NewInvitation { invitation, .. }) = new_invitation(replies) {
        let InvitationView { id, name, uses, expires, .. } = invitation;
        let machines = counted(uses, "machine", "machines");
        lines.push(format!(
            "invitation {id} admits {machines} as {name} until {}; install this join token as \
             /etc/choria/invitation.json on each machine",
            rfc3339(expires)
        ));
    }

    let warnings = readable::<ChangeReport>(replies).filter_map(|report| report.warning);
    lines.extend(warnings.map(|warning| format!("warning: {warning}")));
    lines
}

fn invitations_remarks(replies: &InstanceReplies) -> Vec<String> {
    let sizes = readable::<InvitationsReport>(replies).map(|report| (report.total, report.invitations.len()));
    match sizes.max() {
        Some((0, _)) => vec!["there are no valid invitations".to_owned()],
        Some((total, shown)) if shown < total => vec![format!("showing {shown} of {total} invitations")],
        _ => Vec::new(),
    }
}

fn removed_remarks(replies: &InstanceReplies) -> Vec<String> {
    let sizes = readable::<RemovedReport>(replies).map(|report| (report.total, report.machines.len()));
    match sizes.max() {
        Some((0, _)) => vec!["no removed machines found".to_owned()],
        Some((total, shown)) if shown < total => {
            vec![format!(
                "showing the latest {shown} of {total} removed machines; pass a name \
                pattern to find others"
            )]
        }
        _ => Vec::new(),
    }
}

/// The commands that accept pending machines. None is offered for a machine that may have been removed,
/// because pasting it would let that machine back in.
fn accept_commands(replies: &InstanceReplies) -> Vec<String> {
    let hosts = readable::<HostsReport>(replies).flat_map(|HostsReport { page, removed, .. }| {
        page.hosts.into_iter().filter(move |host| !removed.contains(&host.identity.to_string()))
    });

    let commands = hosts.filter_map(|host| host.accept_command()).take(MAX_COMMANDS);
    commands.map(|command| format!("if this machine is yours: {command}")).collect()
}

/// Appends the lines about the server's host key and labels to the output of `host`.
pub(super) fn write_machine(out: &mut String, host: &HostView, is_removed: bool) {
    let Some(machine) = &host.machine else { return };

    let _ = match &machine.key {
        Some(key) => writeln!(out, "  the name is bound to the host key {key}"),
        // The server has not been asked for its key yet.
        None if host.state == HostState::Waiting => Ok(()),
        None => writeln!(out, "  the name is not bound to a host key"),
    };
    if !machine.labels.is_empty() {
        let _ = writeln!(out, "  labels: {}", format_labels(&machine.labels));
    }

    if is_removed {
        let key = machine.pending_key.as_deref().unwrap_or("none");
        let _ = writeln!(out, "  key of the pending machine: {key}");
        let _ = writeln!(
            out,
            "  the pending machine may have been removed earlier: read docs/admission.md#decommission-a-server before \
             you accept it"
        );
    } else if let Some(command) = host.accept_command() {
        let _ = writeln!(out, "  if the pending machine is yours: {command}");
    }
}
