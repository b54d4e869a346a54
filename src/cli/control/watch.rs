//! `quartermaster watch`: repeats `status`, or `host` for one server, until Ctrl-C.
//!
//! On a terminal, each result replaces the previous one. Otherwise the results follow each other.

use std::io::IsTerminal as _;
use std::ops::ControlFlow;

use quartermaster_common::cli::out::Out;
use quartermaster_common::cli::screen::{REDRAW, Terminal};
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use serde_json::Value;

use super::ask::Instances;
use super::{
    WatchArgs, add_problem, diff, health_summary, print, report_failure, run_connected, show, status,
};
use crate::api::RequestFields;
use crate::api::client::{InstanceReplies, InstanceReply};
use crate::daemon::network::NetworkAccess;
use crate::environment::SystemContext;

const CLEAR_SCREEN: &str = "\x1b[2J";

pub(crate) fn watch(args: &WatchArgs, system: &SystemContext<'_>, out: &mut Out) -> Exit {
    let operation = if args.name.is_some() { "host" } else { "status" };
    let network = NetworkAccess::real();
    actix_rt::System::new().block_on(run_connected(
        &network,
        &args.access,
        operation,
        system,
        out,
        async |instances, out| {
            let mut fields: RequestFields =
                args.name.iter().map(|name| ("name".to_owned(), name.as_str().into())).collect();
            if let Err(error) = instances.resolve_names(operation, &mut fields).await {
                return report_failure(&args.access, operation, &error.to_string(), out);
            }

            let redraws = std::io::stdout().is_terminal() && !args.access.json;
            if redraws {
                out.text(CLEAR_SCREEN);
            }

            let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
            let mut is_first = true;
            loop {
                tokio::select! {
                    _ = &mut interrupt => return Exit::Success,
                    next = print_replies(args, operation, &fields, instances, system, is_first, out) => {
                        if let ControlFlow::Break(exit) = next {
                            return exit;
                        }
                    }
                }
                is_first = false;

                if out.is_closed() {
                    return Exit::Success;
                }
                tokio::select! {
                    _ = &mut interrupt => return Exit::Success,
                    () = tokio::time::sleep(args.every) => {}
                }
            }
        },
    ))
}

/// Asks once and prints the replies. Ends the watch if one of them can't be read, because asking again won't
/// help, or if the server is unknown from the start.
async fn print_replies(
    args: &WatchArgs,
    operation: &'static str,
    fields: &RequestFields,
    instances: &Instances<'_>,
    system: &SystemContext<'_>,
    is_first: bool,
    out: &mut Out,
) -> ControlFlow<Exit> {
    let mut replies = instances.ask(operation, fields.clone()).await;

    if let Ok(replies) = &mut replies {
        show::report_unreadable(operation, replies);
        if args.name.is_none()
            && let Some(problem) = diff::uninstalled_change(&args.access, system)
        {
            add_problem(replies, &problem);
        }

        let is_unknown =
            replies.silent.is_empty() && replies.replies.iter().all(InstanceReply::is_unknown_host);
        let has_unreadable = replies.replies.iter().any(InstanceReply::is_unreadable);
        if (is_first && is_unknown) || has_unreadable {
            print(&args.access, operation, replies, out);
            return ControlFlow::Break(Exit::Failure);
        }
    }

    let shown = match replies {
        Ok(replies) if args.access.json && args.name.is_none() => health_summary::json(&replies),
        Ok(replies) if args.access.json => show::json(&replies),
        Err(fault) if args.access.json => show::json_failure(operation, &fault.to_string()),
        Ok(mut replies) => {
            keep_newest_attempt(&mut replies);
            format!("{}{}", show::text(operation, &replies), show::problems(&replies).join("\n"))
        }
        Err(fault) => format!("✗ {fault}\n"),
    };

    let now = quartermaster_common::clock::rfc3339(quartermaster_common::clock::now().seconds());
    let frame = if args.access.json {
        format!("{shown}\n")
    } else if let Some(terminal) = Terminal::of_stdout() {
        format!(
            "{REDRAW}{}\n{now}   Press Ctrl-C to exit\n",
            terminal.clip(&fold_for_stdout(&shown), status::rows())
        )
    } else {
        format!("{now}\n{shown}\n")
    };
    out.text(&frame);
    ControlFlow::Continue(())
}

/// Only keeps the newest attempt to provision the server, because all of them wouldn't fit on a terminal.
fn keep_newest_attempt(replies: &mut InstanceReplies) {
    for report in replies.replies.iter_mut().filter_map(|reply| reply.body.as_mut().ok()) {
        let is_running = report.get("running").is_some_and(|running| !running.is_null());
        let Some(history) = report.get_mut("history").and_then(Value::as_array_mut) else { continue };

        if is_running {
            // The running attempt is the newest, and is not in the history yet.
            history.clear();
        } else {
            let older = history.len().saturating_sub(1);
            history.drain(..older);
        }
    }
}
