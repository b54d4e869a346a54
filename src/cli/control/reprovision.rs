//! `quartermaster reprovision`: shows the plan, and with `--wait` follows the request to its end.
//!
//! One instance reprovisions the servers. It answers the request with a plan, and this command polls it for progress.

use std::fmt::Write as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use quartermaster_actors::renewal::{LeftOut, ReprovisionProgress, ReprovisionReceipt};
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::text::counted;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::ask::Instances;
use super::{diff, show};
use crate::api::client::InstanceReplies;
use crate::api::{ChangeReport, ProgressReport, RequestFields, servers};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long `--wait` goes on while no instance can reprovision. That is enough for a failover.
const MAX_BLOCKED_TIME: Duration = Duration::from_mins(3);

#[derive(Debug, Clone, clap::Args)]
pub struct ReprovisionArgs {
    /// Wait until the servers are back in service, and exit with 1 if any is not. Ctrl-C does not cancel the request
    #[arg(long, conflicts_with_all = ["dry_run", "cancel"])]
    wait: bool,
}

/// Prints the replies to the request. With `--wait`, also waits for the request to complete.
pub(super) async fn follow(
    args: &ReprovisionArgs,
    replies: &InstanceReplies,
    instances: &Instances<'_>,
    out: &mut Out,
) -> Exit {
    let access = instances.access;
    let receipt =
        show::readable::<ChangeReport>(replies).find_map(|report| report.reprovision).unwrap_or_default();
    if !access.json {
        super::print(access, "reprovision", replies, out);
    }

    // The plan leaves some selected servers out. The `held` ones are blocked for now, but the request
    // stays in force. The `refused` ones get no new configuration, now or later.
    let total = receipt.plan.hosts + receipt.held;
    let mut is_complete = receipt.held + receipt.refused == 0 || receipt.plan.dry_run;
    let mut progress = None;
    if args.wait {
        match wait(&receipt, total, instances).await {
            Ok(end) => progress = Some(end),
            Err(why) => say(&format!("error: {why}\n")),
        }

        // A `retired` server was shut down on purpose when it came back, which completes its request too.
        let selected = receipt.plan.hosts + count_servers(&receipt.plan.left_out);
        is_complete = progress.as_ref().is_some_and(|end| end.done + end.retired == selected);
    }

    let is_good = replies.is_success() && receipt.missing.is_empty() && is_complete;
    let exit = if is_good { Exit::Success } else { Exit::Failure };

    if access.json {
        let mut output = show::json_members(replies);
        if let Value::Object(members) = &mut output {
            members.insert("ok".to_owned(), is_good.into());
            members.insert("progress".to_owned(), json!(progress));
        }
        out.escaped(&format!("{output}\n"));
    } else if let Some(end) = progress
        && (total > 0 || end.is_stopped)
    {
        out.text(&fold_for_stdout(&final_summary(&end, total)));
    }
    exit
}

fn count_servers(groups: &[LeftOut]) -> usize {
    groups.iter().map(|group| group.hosts).sum()
}

/// Polls until the request is done, or until the rest of it depends on an operator or on a server that is
/// off.
async fn wait(
    receipt: &ReprovisionReceipt,
    total: usize,
    instances: &Instances<'_>,
) -> Result<ReprovisionProgress, &'static str> {
    let request =
        receipt.request.ok_or("there is nothing to wait for, because no instance returned a request ID")?;
    let fields = RequestFields::from_iter([("request".to_owned(), request.into())]);

    // It is only drawn on a terminal, and cleared when it is dropped.
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {msg}  {elapsed}");
    let bar =
        ProgressBar::new(total as u64).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));

    let mut last_unblocked = Instant::now();
    while last_unblocked.elapsed() < MAX_BLOCKED_TIME {
        let replies = instances.ask("progress", fields.clone()).await.unwrap_or_default();
        let progress = show::readable::<ProgressReport>(&replies).find_map(|report| report.progress);

        if let Some(progress) = progress {
            // A stop lasts until an operator acts, while a block, such as a lost connection, may pass.
            let has_no_more_requests = progress.waiting == 0 || progress.is_stopped;
            if progress.out_of_service == 0 && has_no_more_requests {
                return Ok(progress);
            }

            if !progress.is_blocked {
                last_unblocked = Instant::now();
            }
            bar.set_position((progress.done + progress.retired) as u64);
            bar.set_message(format!(
                "done, {} restarting, {} waiting",
                progress.out_of_service, progress.waiting
            ));
        } else {
            bar.set_message("done; no instance is responding");
        }

        sleep(POLL_INTERVAL).await;
    }

    Err("stopped waiting, because no instance has been able to reprovision servers for three minutes. The \
         request stays queued; see `quartermaster status`")
}

/// The summary after `--wait`: what has become of the `total` servers.
fn final_summary(end: &ReprovisionProgress, total: usize) -> String {
    let mut text = format!("{} of {} reprovisioned and back in service", end.done, servers(total));
    let counted = end.done + end.retired + end.waiting + count_servers(&end.stuck);

    for (hosts, what) in [
        (end.retired, "shut down by the rules or the helper"),
        (
            end.waiting,
            "not reprovisioned yet, because provisioning is paused or renewal is stopped; see \
            `quartermaster status`",
        ),
        (total.saturating_sub(counted), "canceled, forgotten or included in a newer request"),
    ] {
        if hosts > 0 {
            let _ = write!(text, "\n  {} {what}", servers(hosts));
        }
    }
    write_left_out(&mut text, &end.stuck, "not completed");
    text + "\n"
}

fn write_left_out(text: &mut String, groups: &[LeftOut], what: &str) {
    for LeftOut { reason, hosts, examples, is_queued } in groups {
        let what = if *is_queued { "blocked for now" } else { what };
        let more = if *hosts > examples.len() { ", …" } else { "" };
        let _ = write!(text, "\n  {} {what} ({}{more}): {reason}", servers(*hosts), examples.join(", "));
    }
}

/// The plan as text, to follow the name of the instance. `state` is empty, or says why the instance is not
/// working at the moment.
pub(super) fn plan(receipt: &ReprovisionReceipt, state: &str) -> String {
    let plan = &receipt.plan;
    let time = show::span(plan.seconds.saturating_mul(1000));
    let queued = counted(plan.hosts + receipt.held, "request", "requests");
    let mut text = match (plan.hosts, plan.dry_run) {
        (0, _) if receipt.held == 0 => "no servers to reprovision".to_owned(),
        (0, true) => format!("would queue {queued}, but no server can be reprovisioned now"),
        (0, false) => format!("{queued} queued, but no server can be reprovisioned now"),
        (hosts, true) => format!("would reprovision {}, which takes about {time}", servers(hosts)),
        (hosts, false) if state.is_empty() => {
            format!("reprovisioning {}, which takes about {time}", servers(hosts))
        }
        (_, false) => format!("{queued} queued until the instance is working again"),
    };
    text.push_str(state);

    if plan.unknown > 1 {
        let _ = write!(
            text,
            "\n  Quartermaster has not seen the provisioning.jwt of {}, so it waits for the first of them to come \
             back before it restarts the others",
            servers(plan.unknown)
        );
    }
    write_left_out(&mut text, &plan.left_out, "skipped");

    // A preflight check predicts what the servers will get. Outside of a dry run, only the bad news is shown.
    let mut shown = receipt.preflight.clone();
    shown.retain(|group| plan.dry_run || group.preflight.would_fail() || group.preflight.shuts_down());
    format!("{text}\n{}{}", diff::text(&shown, false), how_to_cancel(receipt))
}

/// The last line of the plan, if requests wait or carry a risk, so that the operator may want to withdraw them.
fn how_to_cancel(receipt: &ReprovisionReceipt) -> &'static str {
    let has_risk = receipt.count_failed_checks() > 0 || !receipt.policy_warnings.is_empty();
    if receipt.plan.dry_run {
        ""
    } else if receipt.held > 0 {
        "  a queued request runs by itself once nothing blocks it, unless you cancel all requests with \
         `quartermaster reprovision --cancel --reason REASON`\n"
    } else if has_risk && receipt.plan.hosts > 1 {
        "  to spare the servers that have not restarted yet, run: quartermaster reprovision --cancel --reason REASON\n"
    } else {
        ""
    }
}
