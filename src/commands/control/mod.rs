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
mod show;
mod status;

use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use quartermaster_actors::service::EndpointKind;
use quartermaster_runtime::file::{SMALL_FILE, read_text};
use secrecy::SecretString;
use serde_json::Value;

pub(crate) use self::args::{AccessArgs, VerbCommand, WatchArgs};
use self::args::{LocalOptions, similar_host};
pub(crate) use self::input::real_input;
use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::cli::screen::REDRAW;
use quartermaster_runtime::exit::Exit;

use self::ask::{InstanceReplies, InstanceReply, Instances};
use crate::app::Route;
use crate::commands::check::{Style, render};
use crate::config::{
    Brokers, ControlConfig, ListenAddress, PACKAGED_CHORIA_FILE, PACKAGED_FILE, SystemContext,
    initialised_file, load,
};
use crate::operate::{RequestFields, invitation_file};

/// Connects, runs `action`, and closes the connection.
fn connected(
    access: &AccessArgs,
    system: &SystemContext<'_>,
    out: &mut Out,
    action: impl AsyncFnOnce(&Instances<'_>, &mut Out) -> Exit,
) -> Exit {
    let (route, prefix) = match route(access, system) {
        Ok(found) => found,
        Err((exit, why)) => {
            say(&why);
            return exit;
        }
    };
    actix_rt::System::new().block_on(async {
        let instances = match Instances::connect(access, &route, prefix).await {
            Ok(instances) => instances,
            Err(why) => return failed(access, &(why + listener_hint(&route).as_str()), out),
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
    connected(access, system, out, async |instances, out| {
        if let LocalOptions::Diff(args) = options {
            let compared = diff::run(args, &fields, instances, system, out).await;
            return compared.unwrap_or_else(|why| failed(access, &why, out));
        }

        let replies = match verb.name {
            "hosts" => instances.hosts(fields).await,
            name => instances.ask(name, fields).await,
        };
        let mut replies = match replies {
            Ok(replies) => replies,
            Err(fault) => return failed(access, &fault.to_string(), out),
        };
        show::report_unreadable(verb.name, &mut replies);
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

fn failed(access: &AccessArgs, why: &str, out: &mut Out) -> Exit {
    if access.json {
        out.text(&format!("{}\n", show::json_failure(why)));
    } else {
        say(&format!("error: {why}\n"));
    }
    Exit::Failure
}

/// The current user and host name.
fn user(system: &SystemContext<'_>) -> String {
    let user =
        ["USER", "LOGNAME"].iter().find_map(|name| system.env.get(name)).filter(|name| !name.is_empty());
    let user = user.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()));
    format!("{user}@{}", system.names.hostname())
}

/// Determines how to connect, and the prefix of the subjects. Returns the exit code and a message if the options are invalid.
fn route(access: &AccessArgs, system: &SystemContext<'_>) -> Result<(Route, String), (Exit, String)> {
    let named = |default: &str| access.prefix.clone().unwrap_or_else(|| default.to_owned());
    if let Some(list) = &access.server {
        let brokers = Brokers::parse(list);
        let brokers = brokers.map_err(|error| (Exit::Usage, format!("error: --server: {error}\n")))?;
        let control = ControlConfig { server: Some(brokers), ..login(access)? };
        return Ok((Route::Server(Box::new(control)), named("quartermaster")));
    }
    let packaged = Path::new(PACKAGED_FILE);
    let (file, choria) = match &access.config.clone().or_else(|| initialised_file(system)) {
        Some(file) => (file.clone(), access.choria_config.as_deref()),
        None if packaged.exists() => (packaged.to_owned(), Some(Path::new(PACKAGED_CHORIA_FILE))),
        None => {
            let why = format!("error: {PACKAGED_FILE} does not exist: use --server or --config\n");
            return Err((Exit::Usage, why));
        }
    };
    match load(&file, choria, system).usable() {
        Ok((config, _)) => {
            let prefix = named(&config.control.subject_prefix);
            Ok((Route::Instance(Arc::new(config)), prefix))
        }
        Err(faults) => {
            let style = Style::of_terminal(std::io::stderr().is_terminal(), system.env);
            Err((Exit::Failure, render(&faults, style)))
        }
    }
}

fn login(access: &AccessArgs) -> Result<ControlConfig, (Exit, String)> {
    let unreadable = |file: &Path, error: &std::io::Error| {
        (Exit::Failure, format!("error: failed to read `{}`: {error}\n", file.display()))
    };
    let password = match &access.password_file {
        None => None,
        Some(file) => match read_text(file, SMALL_FILE) {
            Ok(text) => Some(SecretString::from(text.trim_end_matches(['\r', '\n']))),
            Err(error) => return Err(unreadable(file, &error)),
        },
    };
    for file in [&access.creds, &access.tls_ca, &access.tls_cert, &access.tls_key].into_iter().flatten() {
        std::fs::File::open(file).map_err(|error| unreadable(file, &error))?;
    }
    Ok(ControlConfig {
        credentials: access.creds.clone(),
        user: access.user.clone(),
        password,
        certificate: access.tls_cert.clone(),
        key: access.tls_key.clone(),
        ca: access.tls_ca.clone(),
        ..ControlConfig::default()
    })
}

const CLEAR: &str = "\x1b[2J";

pub fn watch(args: &WatchArgs, system: &SystemContext<'_>, out: &mut Out) -> Exit {
    connected(&args.access, system, out, async |instances, out| {
        let redraws = std::io::stdout().is_terminal() && !args.access.json;
        if redraws {
            out.text(CLEAR);
        }
        let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
        loop {
            tokio::select! {
                _ = &mut interrupt => return Exit::Success,
                next = print_replies(args, instances, redraws, out) => {
                    if let ControlFlow::Break(exit) = next {
                        return exit;
                    }
                }
            }
            if out.is_closed() {
                return Exit::Success;
            }
            tokio::select! {
                _ = &mut interrupt => return Exit::Success,
                () = tokio::time::sleep(args.every) => {}
            }
        }
    })
}

/// Asks once and prints the replies. Ends the watch if one of them can't be read, because asking again won't help.
async fn print_replies(
    args: &WatchArgs,
    instances: &Instances<'_>,
    redraws: bool,
    out: &mut Out,
) -> ControlFlow<Exit> {
    let (verb, fields) = match &args.name {
        Some(name) => ("host", RequestFields::from_iter([("name".to_owned(), name.as_str().into())])),
        None => ("status", RequestFields::new()),
    };
    let mut replies = instances.ask(verb, fields).await;
    if let Ok(replies) = &mut replies {
        show::report_unreadable(verb, replies);
        if replies.replies.iter().any(InstanceReply::is_unreadable) {
            print(&args.access, verb, replies, out);
            return ControlFlow::Break(Exit::Failure);
        }
    }
    let shown = match replies {
        Ok(replies) if args.access.json => show::json(&replies),
        Err(fault) if args.access.json => show::json_failure(&fault.to_string()),
        Ok(mut replies) => {
            keep_newest_attempt(&mut replies);
            format!("{}{}", show::text(verb, &replies), show::problems(&replies).join("\n"))
        }
        Err(fault) => format!("{fault}\n"),
    };
    let now = quartermaster_runtime::clock::rfc3339(quartermaster_runtime::clock::now().seconds());
    out.text(&match (args.access.json, redraws) {
        (true, _) => format!("{shown}\n"),
        (false, true) => format!("{REDRAW}{shown}\n{now}   Ctrl-C ends\n"),
        (false, false) => format!("{now}\n{shown}\n"),
    });
    ControlFlow::Continue(())
}

/// Only keeps the newest attempt, because all of them wouldn't fit on a terminal.
fn keep_newest_attempt(replies: &mut InstanceReplies) {
    for report in replies.replies.iter_mut().filter_map(|reply| reply.body.as_mut().ok()) {
        let is_running = report.get("running").is_some_and(|running| !running.is_null());
        if let Some(history) = report.get_mut("history").and_then(Value::as_array_mut) {
            let surplus = history.len().saturating_sub(usize::from(!is_running));
            history.drain(..surplus);
        }
    }
}
