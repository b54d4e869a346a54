//! Control over NATS: runs the commands that talk to running instances, once or repeatedly (`watch`).
//!
//! `service` offers the verbs of `src/operate/verbs.rs` as endpoints. `args` makes commands of them, `ask` sends requests and collects
//! the replies, and `show` formats them.

mod admission;
mod args;
mod ask;
mod diff;
mod hosts;
mod input;
mod reprovision;
mod route;
mod show;
mod status;
mod verdict;
mod watch;

use quartermaster_actors::service::EndpointKind;
use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::exit::Exit;
use serde_json::Value;

pub(crate) use self::args::{AccessArgs, VerbCommand, WatchArgs};
use self::args::{LocalOptions, similar_host};
pub(crate) use self::ask::Instances;
use self::ask::{InstanceReplies, InstanceReply};
pub(crate) use self::input::real_input;
pub(crate) use self::route::route;
pub use self::watch::watch;
use crate::app::Route;
use crate::config::{ListenAddress, SystemContext};
use crate::operate::invitation_file;

/// Connects, runs `action`, and closes the connection.
fn connected(
    access: &AccessArgs,
    verb: &str,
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
    actix_rt::System::new().block_on(async {
        let instances = match Instances::connect(access, &route, prefix).await {
            Ok(instances) => instances,
            Err(why) => return failed(access, verb, &(why + listener_hint(&route).as_str()), out),
        };
        let exit = action(&instances, out).await;
        instances.client.close().await;
        exit
    })
}

/// The web listener of an instance answers without a broker.
fn listener_hint(route: &Route) -> String {
    let Route::Instance(config) = route else { return String::new() };
    let address = match config.listen {
        Some(ListenAddress::At(address)) if !address.ip().is_unspecified() => address.to_string(),
        Some(ListenAddress::At(address)) => format!("localhost:{}", address.port()),
        Some(ListenAddress::Everywhere { port }) => format!("localhost:{port}"),
        None => return String::new(),
    };
    let scheme = if config.listen_tls.is_some() { "https" } else { "http" };
    format!("; if the instance runs, {scheme}://{address}/ shows its state without the broker")
}

/// Sends the request of a command to running instances and prints their replies.
pub fn run(command: &VerbCommand, system: &SystemContext<'_>, out: &mut Out) -> Exit {
    let VerbCommand { verb, fields, options, access } = command;
    let mut fields = fields.clone();
    if verb.kind == EndpointKind::Command && !fields.contains_key("who") {
        fields.insert("who".to_owned(), user(system).into());
    }
    if let Some(notice) = crate::operate::compat::states::notice(&fields) {
        say(&notice);
    }
    // All instances get the same invitation, and its secret stays on this machine.
    let invitation = (verb.name == "invite" && !fields.contains_key("digest")).then(invitation_file);
    fields.extend(invitation.iter().map(|(_, digest)| ("digest".to_owned(), digest.as_str().into())));
    let host = fields.get("name").and_then(Value::as_str).map(str::to_owned);
    let needs_plan = verb.name == "reprovision" && fields.get("cancel") != Some(&Value::Bool(true));
    connected(access, verb.name, system, out, async |instances, out| {
        if let LocalOptions::Diff(args) = options {
            let compared = diff::run(args, &fields, instances, system, out).await;
            return compared.unwrap_or_else(|why| failed(access, verb.name, &why, out));
        }

        let replies = match verb.name {
            "hosts" => instances.hosts(fields).await,
            name => instances.ask(name, fields).await,
        };
        let mut replies = match replies {
            Ok(replies) => replies,
            Err(fault) => return failed(access, verb.name, &fault.to_string(), out),
        };
        show::report_unreadable(verb.name, &mut replies);
        if let LocalOptions::Status(fail_on) = options {
            return print_status(access, fail_on, &replies, out);
        }
        if needs_plan && let LocalOptions::Reprovision(args) = options {
            replies.require_reprovision_plan();
            return reprovision::follow(args, &replies, instances, out).await;
        }
        let answers = replies.replies.iter_mut().filter_map(|reply| reply.body.as_mut().ok());
        for invited in answers.filter_map(|answer| answer.get_mut("invited")?.as_object_mut()) {
            invited.extend(invitation.iter().map(|(file, _)| ("file".to_owned(), file.as_str().into())));
        }
        print(access, verb.name, &replies, out);
        if !access.json
            && replies.replies.iter().any(InstanceReply::is_unknown_host)
            && let Some(host) = host
            && let Some(similar) = similar_host(&host, instances).await
        {
            say(&format!("did you mean `{similar}`?\n"));
        }
        replies.exit()
    })
}

fn print_status(
    access: &AccessArgs,
    fail_on: &[verdict::FailOn],
    replies: &InstanceReplies,
    out: &mut Out,
) -> Exit {
    let exit = verdict::exit(replies, fail_on);
    if access.json {
        out.escaped(&format!("{}\n", verdict::json(replies, exit)));
    } else {
        print(access, "status", replies, out);
    }
    exit
}

fn print(access: &AccessArgs, verb: &str, replies: &InstanceReplies, out: &mut Out) {
    if access.json {
        out.escaped(&format!("{}\n", show::json(replies)));
        return;
    }
    out.text(&show::text(verb, replies));
    for line in admission::remarks(verb, replies).into_iter().chain(show::problems(replies)) {
        say(&format!("{line}\n"));
    }
}

fn failed(access: &AccessArgs, verb: &str, why: &str, out: &mut Out) -> Exit {
    if access.json {
        out.text(&format!("{}\n", show::json_failure(verb, why)));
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
