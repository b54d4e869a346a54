//! Formats the replies of instances as text or JSON.
//!
//! Replies arrive as JSON, and the operation tells their type. Operations with a long output have their own modules;
//! those that change something share one short format, which is here.

use std::time::Duration;

use quartermaster_common::cli::screen::Terminal;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::telemetry::plain_text;
use quartermaster_kit::time::rounded;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{admission, hosts, reprovision, status};
use crate::api::client::{InstanceReplies, InstanceReply};
use crate::api::{
    ChangeReport, ConfigReply, HealthSummary, HostReport, HostsReport, InvitationsReport, RemovedReport,
    SelectedHosts, StatusReply, retry_summary, servers,
};

/// All replies as one JSON object, for scripts.
pub(crate) fn json(replies: &InstanceReplies) -> String {
    // Values and strings can always be serialized.
    serde_json::to_string(&JsonOutput::of(replies)).unwrap_or_default()
}

/// The object of `--json` without its exit code, for commands that add fields to it.
pub(super) fn json_members(replies: &InstanceReplies) -> Value {
    json!(JsonOutput::of(replies))
}

/// Borrows the answers, because a list of servers can be large.
#[derive(serde::Serialize)]
struct JsonOutput<'a> {
    answers: Vec<&'a Value>,
    errors: Vec<Value>,
    ok: bool,
    silent: &'a [String],
}

impl<'a> JsonOutput<'a> {
    fn of(replies: &'a InstanceReplies) -> Self {
        let errors = replies.replies.iter().filter_map(|reply| {
            let error = reply.body.as_ref().err()?;
            Some(json!({"instance": reply.instance, "error": error}))
        });
        Self {
            answers: replies.bodies().collect(),
            errors: errors.collect(),
            ok: replies.is_success(),
            silent: &replies.silent,
        }
    }
}

/// The same object for a request that got no reply.
pub(super) fn json_failure(operation: &str, why: &str) -> String {
    let mut output = json!({"ok": false, "error": why, "answers": [], "errors": [], "silent": []});
    if operation == "status"
        && let Some(members) = output.as_object_mut()
    {
        members.insert("verdict".to_owned(), json!(HealthSummary::unanswered(why)));
    }
    output.to_string()
}

/// Errors, missing replies and truncated lists, one line per instance.
pub(crate) fn problems(replies: &InstanceReplies) -> Vec<String> {
    let mut lines = Vec::new();
    for reply in &replies.replies {
        let instance = plain_text(&reply.instance, false);
        match &reply.body {
            Err(error) => lines.push(format!("error: {instance}: {}", plain_text(&error.message, false))),
            Ok(body) => lines.extend(truncation_note(body).map(|left| format!("{instance}: {left}"))),
        }
    }

    for name in &replies.silent {
        lines.push(format!("error: {}: the instance did not respond in time", plain_text(name, false)));
    }

    let unreadable_rows = replies.unreadable_rows().map_or_default(|rows| rows.lines());
    lines.extend(unreadable_rows.iter().map(|line| format!("error: {}", plain_text(line, false))));
    lines
}

/// Adds an error for each response to this operation that can't be read. The response stays, so that `--json` still
/// shows it.
pub(crate) fn report_unreadable(operation: &str, replies: &mut InstanceReplies) {
    let parse_error = |body: &Value| match operation {
        "status" => read::<StatusReply>(body).err(),
        "hosts" => read::<HostsReport>(body).err(),
        "host" => read::<HostReport>(body).err(),
        "config" => read::<ConfigReply>(body).err(),
        "invitations" => read::<InvitationsReport>(body).err(),
        "removed" => read::<RemovedReport>(body).err(),
        _ => read::<ChangeReport>(body).err(),
    };

    let mut errors = Vec::new();
    for reply in &replies.replies {
        if let Ok(body) = &reply.body
            && let Some(error) = parse_error(body)
        {
            errors.push(InstanceReply::unreadable(&reply.instance, error));
        }
    }
    replies.replies.extend(errors);
}

/// The replies to this operation as text for standard output.
pub(crate) fn text(operation: &str, replies: &InstanceReplies) -> String {
    let text = unfolded_text(operation, replies);
    // These print JSON, which a line break inside a string would change.
    if matches!(operation, "config" | "invite") { text } else { fold_for_stdout(&text) }
}

fn unfolded_text(operation: &str, replies: &InstanceReplies) -> String {
    match operation {
        "status" => status::text(replies),
        "hosts" => hosts::list(replies),
        "host" => each(replies, hosts::host),
        "config" => each(replies, |ConfigReply { instance, config }: &ConfigReply| {
            format!("{instance}:\n{config:#}\n")
        }),
        "forget" => forget_text(replies),
        // Only the replies to a dry run have this list.
        "remove"
            if let Some(preview) =
                selected_servers(replies, "would remove", |report| report.would_remove) =>
        {
            preview
        }
        "remove" => {
            each(replies, change_text)
                + selected_servers(replies, "removed", removed_beyond_named).unwrap_or_default().as_str()
        }
        "removed" => admission::removed_table(replies),
        "invite" => admission::invitation_text(replies),
        "invitations" => admission::invitations_table(replies),
        _ => each(replies, change_text),
    }
}

/// Formats each response that can be read. [`report_unreadable`] handles the others.
pub(super) fn each<T: DeserializeOwned>(replies: &InstanceReplies, format: impl Fn(&T) -> String) -> String {
    readable(replies).map(|report| format(&report)).collect()
}

/// The responses that can be read as a `T`, with their control characters escaped.
pub(super) fn readable<T: DeserializeOwned>(replies: &InstanceReplies) -> impl Iterator<Item = T> {
    replies.bodies().filter_map(|body| read(body).ok())
}

fn read<T: DeserializeOwned>(body: &Value) -> Result<T, serde_json::Error> {
    if is_plain(body) { T::deserialize(body) } else { serde_json::from_value(escaped(body)) }
}

/// Whether [`escaped`] would change nothing, so that a long list of servers need not be copied.
fn is_plain(value: &Value) -> bool {
    match value {
        Value::String(text) => plain_text(text, false) == *text,
        Value::Array(items) => items.iter().all(is_plain),
        Value::Object(fields) => fields.values().all(is_plain),
        _ => true,
    }
}

/// Escapes control characters in all texts, because other systems supplied them.
fn escaped(value: &Value) -> Value {
    match value {
        Value::String(text) => plain_text(text, false).into(),
        Value::Array(items) => items.iter().map(escaped).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), escaped(value))).collect(),
        other => other.clone(),
    }
}

/// Says how many hosts a page leaves out, or that it is empty. `None` for other responses.
fn truncation_note(body: &Value) -> Option<String> {
    let HostsReport { page, .. } = read(body).ok()?;
    match (page.hosts.len(), page.next) {
        (0, _) => Some("no servers found".to_owned()),
        (_, None) => None,
        (shown, Some(next)) => Some(format!(
            "showing {shown} of {} servers; for more, use --after {next} or --limit 0",
            page.total
        )),
    }
}

/// What `forget` has done or would do, and whom it leaves out.
fn forget_text(replies: &InstanceReplies) -> String {
    let preview = selected_servers(replies, "would forget", |report| report.would_forget);
    let done = preview.unwrap_or_else(|| each(replies, change_text));

    match selected_servers(replies, "skipped", |report| report.left_out) {
        Some(names) => format!(
            "{done}{names}a server cannot be forgotten while it is being configured; try again later\n"
        ),
        None => done,
    }
}

/// The servers that were removed. `None` if it is only the server that the command names.
fn removed_beyond_named(report: ChangeReport) -> Option<SelectedHosts> {
    report.removed.filter(|removed| removed.names.iter().any(|name| Some(name) != report.host.as_ref()))
}

/// Lists the servers that the instances have selected, without duplicates.
fn selected_servers(
    replies: &InstanceReplies,
    title: &str,
    field: fn(ChangeReport) -> Option<SelectedHosts>,
) -> Option<String> {
    let mut selections = readable(replies).filter_map(field);
    let mut all = selections.next()?;
    for other in selections {
        all.join(other);
    }

    let SelectedHosts { hosts, names } = all;
    let is_truncated = names.len() < hosts;
    // Truncated lists of several instances may overlap, so the exact number is unknown.
    let bound = if is_truncated && replies.replies.len() > 1 { "at least " } else { "" };

    let mut lines = vec![format!("{title} {bound}{}", servers(hosts))];
    lines.extend(names);
    if is_truncated {
        lines.push("…".to_owned());
    }
    Some(lines.join("\n  ") + "\n")
}

/// Replaces the instance's state after `pause`, which would only repeat the command.
const AFTER_PAUSE: &str =
    "servers in service keep running. To end the pause, run: quartermaster resume --reason REASON";

/// What one instance has done for a command, and its state afterwards unless it works normally.
fn change_text(report: &ChangeReport) -> String {
    let instance = &report.instance;
    let run_state = &report.run_state.text;
    let warning =
        report.warning.as_ref().map_or_default(|warning| format!("{instance}: warning: {warning}\n"));
    let waits = if report.run_state.is_working() { String::new() } else { format!("; now {run_state}") };

    if let Some(receipt) = &report.reprovision {
        // The plan can be long, so warnings after it would be overlooked.
        let mut text = warning;
        text.extend(
            receipt.policy_warnings.iter().map(|policies| format!("{instance}: warning: {policies}\n")),
        );
        return format!("{text}{instance}: {}", reprovision::plan(receipt, &waits));
    }
    if let Some(summary) = report.retried.map(retry_summary) {
        return format!("{instance}: {summary}{waits}\n{warning}");
    }

    let effect = match (&report.effect, report.forgotten) {
        (Some(effect), _) => effect.clone(),
        (None, Some(count)) => format!("{} forgotten", servers(count)),
        // An instance of the previous release doesn't describe its changes.
        (None, None) if report.changed => format!("{}: done", report.operation),
        (None, None) => format!("{}: nothing to do", report.operation),
    };
    if report.operation == "pause" && report.run_state.leading && !report.run_state.draining {
        return format!("{instance}: {effect}\n  {AFTER_PAUSE}\n{warning}");
    }
    format!("{instance}: {effect}{waits}\n{warning}")
}

/// The label of a fix. Piped output keeps the label that scripts may search for.
pub(super) fn fix_label() -> &'static str {
    if Terminal::of_stdout().is_some() { "fix" } else { "what to do" }
}

/// A number of milliseconds as a rounded duration, such as `3 h 4 min`.
pub(super) fn span(ms: u64) -> String {
    rounded(Duration::from_millis(ms))
}
