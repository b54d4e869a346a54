//! The commands that talk to running instances over NATS, such as `status`, `hosts` and `pause`. `watch` repeats
//! one of them.
//!
//! Instances offer the operations in `src/api/operations.rs` as NATS endpoints. `args` generates a command from
//! each, so that commands and endpoints always agree. `route` finds the broker and the credentials, `ask` sends the
//! requests and collects the replies, and `show` formats them.

mod admission;
mod args;
mod ask;
mod candidate;
mod diff;
mod flags;
mod former_admins;
mod health_summary;
mod hosts;
mod input;
mod reprovision;
mod route;
mod show;
mod snapshots;
mod status;
mod watch;

use quartermaster_actors::service::EndpointKind;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use serde_json::Value;

pub(crate) use self::args::{AccessArgs, OperationCommand, WatchArgs};
use self::args::{LocalOptions, similar_host};
pub(crate) use self::ask::{AskFault, ConnectFault, InstanceFault, Instances};
pub(crate) use self::former_admins::describe_invitations;
pub(crate) use self::input::{NoInput, real_input};
pub(crate) use self::route::route;
pub(crate) use self::watch::watch;
use crate::api::client::{InstanceReplies, InstanceReply};
use crate::api::{HealthProblem, SENT_MS, invitation_file};
use crate::config::ListenAddress;
use crate::daemon::Route;
use crate::daemon::network::NetworkAccess;
use crate::environment::{SystemContext, system_context};

/// Connects, runs `action`, and closes the connection.
async fn run_connected(
    network: &NetworkAccess,
    access: &AccessArgs,
    operation: &str,
    system: &SystemContext<'_>,
    out: &mut Out,
    action: impl AsyncFnOnce(&Instances<'_>, &mut Out) -> Exit,
) -> Exit {
    let (route, prefix) = match route(access, system, say) {
        Ok(found) => found,
        Err((exit, why)) => {
            say(&why);
            return exit;
        }
    };

    let instances = match Instances::connect_over(network, access, &route, prefix).await {
        Ok(instances) => instances,
        Err(why) => {
            return report_failure(access, operation, &format!("{why}{}", listener_hint(&route)), out);
        }
    };

    let exit = action(&instances, out).await;
    instances.client.close().await;
    exit
}

/// Like [`run_connected`], for commands that ask the instances as one part of their work.
pub(crate) fn with_instances<T, E: From<ConnectFault>>(
    access: &AccessArgs,
    action: impl AsyncFnOnce(&Instances<'_>) -> Result<T, E>,
) -> Result<T, E> {
    let (route, prefix) =
        route(access, &system_context(), |_| ()).map_err(|(_, why)| ConnectFault::NoRoute(why))?;

    actix_rt::System::new().block_on(async {
        let instances = Instances::connect(access, &route, prefix).await?;
        let result = action(&instances).await;
        instances.client.close().await;
        result
    })
}

/// Text for the end of a connection error. It points to the web listener, which answers without a broker.
fn listener_hint(route: &Route) -> String {
    let Route::Instance(config) = route else { return String::new() };
    let address = match config.listen {
        Some(ListenAddress::At(address)) if !address.ip().is_unspecified() => address.to_string(),
        Some(ListenAddress::At(address)) => format!("localhost:{}", address.port()),
        Some(ListenAddress::Everywhere { port }) => format!("localhost:{port}"),
        None => return String::new(),
    };

    let scheme = if config.listen_tls.is_some() { "https" } else { "http" };
    format!(
        "; if the instance is running, the web UI at {scheme}://{address}/ shows its state \
        without the broker"
    )
}

/// Sends the request of a command to running instances and prints their replies.
pub(crate) fn run(command: &OperationCommand, system: &SystemContext<'_>, out: &mut Out) -> Exit {
    actix_rt::System::new().block_on(run_over(&NetworkAccess::real(), command, system, out))
}

pub(crate) async fn run_over(
    network: &NetworkAccess,
    command: &OperationCommand,
    system: &SystemContext<'_>,
    out: &mut Out,
) -> Exit {
    let OperationCommand { operation, fields, options, access } = command;
    let mut fields = fields.clone();
    // Requests that change something name their sender, for the log and the audit file.
    if operation.kind == EndpointKind::Command && !fields.contains_key("who") {
        fields.insert("who".to_owned(), user(system).into());
    }

    // An invitation is a file with a secret that lets new machines join. It is made here, so that all
    // instances get the same one, and the secret stays on this machine.
    let mut invitation = None;
    if operation.name == "invite" && !fields.contains_key("digest") {
        let (file, digest) = invitation_file();
        fields.insert("digest".to_owned(), digest.as_str().into());
        invitation = Some(file);
    }

    let host = fields.get("name").and_then(Value::as_str).map(str::to_owned);
    let needs_plan = ask::needs_plan(operation.name, &fields);
    run_connected(network, access, operation.name, system, out, async |instances, out| {
        if let Err(error) = instances.resolve_names(operation.name, &mut fields).await {
            return report_failure(access, operation.name, &error.to_string(), out);
        }

        if let LocalOptions::Diff(args) = options {
            let compared = diff::run(args, &fields, instances, system, out).await;
            return compared
                .unwrap_or_else(|why| report_failure(access, operation.name, &why.to_string(), out));
        }

        let selects_outdated = fields.get("outdated") == Some(&Value::Bool(true));
        if selects_outdated
            && operation.name == "reprovision"
            && let Err(why) = diff::prepare_reprovision(&mut fields, instances, system).await
        {
            return report_failure(access, operation.name, &why.to_string(), out);
        }

        // With the time of sending, a late `pause` or `resume` can't undo a newer one.
        if operation.field(SENT_MS).is_some() {
            fields.insert(SENT_MS.to_owned(), quartermaster_common::clock::unix_ms().into());
        }

        let replies = match operation.name {
            "hosts" => instances.hosts(fields).await,
            name => instances.ask(name, fields).await,
        };
        let mut replies = match replies {
            Ok(replies) => replies,
            Err(fault) => return report_failure(access, operation.name, &fault.to_string(), out),
        };
        show::report_unreadable(operation.name, &mut replies);

        let lists_nobody = operation.name == "hosts" && replies.replies.iter().all(has_no_hosts);
        if selects_outdated
            && lists_nobody
            && let Some(problem) = diff::uninstalled_change(access, system)
        {
            let why = format!(
                "unable to determine which servers are outdated: {}: run `{}`",
                problem.text, problem.fix
            );
            return report_failure(access, operation.name, &why, out);
        }

        if let LocalOptions::Status(fail_on) = options {
            if let Some(problem) = diff::uninstalled_change(access, system) {
                add_problem(&mut replies, &problem);
            }
            return print_status(access, fail_on, &replies, out);
        }
        if needs_plan && let LocalOptions::Reprovision(args) = options {
            replies.require_reprovision_plan();
            return reprovision::follow(args, &replies, instances, out).await;
        }

        if let Some(file) = &invitation {
            attach_invitation(&mut replies, file.as_str());
        }
        print(access, operation.name, &replies, out);

        if !access.json
            && replies.replies.iter().any(InstanceReply::is_unknown_host)
            && let Some(host) = host
            && let Some(similar) = similar_host(&host, instances).await
        {
            say(&format!("did you mean `{similar}`?\n"));
        }
        replies.exit()
    })
    .await
}

fn has_no_hosts(reply: &InstanceReply) -> bool {
    reply
        .body
        .as_ref()
        .is_ok_and(|body| body.get("hosts").and_then(Value::as_array).is_some_and(Vec::is_empty))
}

/// Adds a problem that was found locally to the replies to `status`.
fn add_problem(replies: &mut InstanceReplies, problem: &HealthProblem) {
    for reply in &mut replies.replies {
        if let Ok(body) = &mut reply.body
            && let Some(Value::Array(problems)) = body.get_mut("findings")
        {
            problems.extend(serde_json::to_value(problem));
        }
    }
}

/// Adds the invitation's file to the replies to `invite`. The instances only know its digest.
fn attach_invitation(replies: &mut InstanceReplies, file: &str) {
    for reply in &mut replies.replies {
        if let Ok(body) = &mut reply.body
            && let Some(Value::Object(invited)) = body.get_mut("invited")
        {
            invited.insert("file".to_owned(), file.into());
        }
    }
}

fn print_status(
    access: &AccessArgs,
    fail_on: &[health_summary::FailOn],
    replies: &InstanceReplies,
    out: &mut Out,
) -> Exit {
    let exit = health_summary::exit(replies, fail_on);
    if access.json {
        out.escaped(&format!("{}\n", health_summary::json(replies)));
    } else {
        print(access, "status", replies, out);
    }
    exit
}

/// Prints the replies. Without `--json`, remarks and errors go to standard error.
fn print(access: &AccessArgs, operation: &str, replies: &InstanceReplies, out: &mut Out) {
    if access.json {
        out.escaped(&format!("{}\n", show::json(replies)));
        return;
    }

    out.text(&show::text(operation, replies));
    for line in admission::remarks(operation, replies).into_iter().chain(show::problems(replies)) {
        say(&format!("{line}\n"));
    }
}

/// Reports that the command has failed as a whole.
fn report_failure(access: &AccessArgs, operation: &str, why: &str, out: &mut Out) -> Exit {
    if access.json {
        out.text(&format!("{}\n", show::json_failure(operation, why)));
    } else {
        say(&format!("error: {why}\n"));
    }
    Exit::Failure
}

/// The current user and host name.
pub(crate) fn user(system: &SystemContext<'_>) -> String {
    let user =
        ["USER", "LOGNAME"].iter().find_map(|name| system.env.get(name)).filter(|name| !name.is_empty());
    let user = user.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()));
    format!("{user}@{}", system.names.hostname())
}
