//! Runs the operator commands: connects, sends the request, prints the replies and returns the exit code.

use std::io::IsTerminal as _;
use std::path::Path;
use std::sync::Arc;

use quartermaster_actors::service::EndpointKind;
use secrecy::SecretString;
use serde_json::Value;

use super::args::{AccessArgs, VerbCommand};
use super::ask::{AskFault, InstanceReplies, InstanceReply, ask};
use super::{complete, show};
use crate::app::{ControlClient, Route};
use crate::check::{Style, render};
use crate::cli::out::{Out, say};
use crate::config::{Brokers, ControlConfig, PACKAGED_CHORIA_FILE, PACKAGED_FILE, SystemContext, load};
use crate::exit::Exit;
use crate::operate::RequestFields;

/// Hosts per request, few enough for the default message size limit of brokers.
const PAGE: usize = 500;

/// A connection to running instances.
pub(super) struct Instances<'a> {
    access: &'a AccessArgs,
    prefix: String,
    client: ControlClient,
}

impl<'a> Instances<'a> {
    /// Connects. Requires a running actix system. The error is a message for users.
    pub async fn connect(access: &'a AccessArgs, route: &Route, prefix: String) -> Result<Self, String> {
        Ok(Self { access, prefix, client: ControlClient::open(route, access.timeout).await? })
    }

    pub async fn close(self) {
        self.client.close().await;
    }

    /// Sends a request to the instances that the options select. If one of them knows a host, the others' `unknown_host` errors are
    /// removed.
    pub async fn ask(&self, verb: &'static str, fields: RequestFields) -> Result<InstanceReplies, AskFault> {
        let mut replies = self.ask_at(self.access.instance.as_deref(), verb, fields).await?;
        if replies.bodies().next().is_some() {
            replies.replies.retain(|reply| !reply.is_unknown_host());
        }
        Ok(replies)
    }

    async fn ask_at(
        &self,
        instance: Option<&str>,
        verb: &'static str,
        fields: RequestFields,
    ) -> Result<InstanceReplies, AskFault> {
        let Some(connection) = self.client.client() else {
            return Err(AskFault::Broker("the connection was lost".to_owned()));
        };
        ask(&connection, &self.prefix, verb, instance, &fields.into(), self.access.timeout).await
    }

    /// Lists the hosts of every instance, page by page.
    async fn hosts(&self, mut fields: RequestFields) -> Result<InstanceReplies, AskFault> {
        let most = fields.get("most").and_then(Value::as_u64).unwrap_or(100);
        let wanted = if most == 0 { usize::MAX } else { usize::try_from(most).unwrap_or(usize::MAX) };
        fields.insert("most".to_owned(), wanted.min(PAGE).into());
        let mut replies = self.ask("hosts", fields.clone()).await?;
        for reply in &mut replies.replies {
            let Ok(body) = &mut reply.body else { continue };
            loop {
                let left = wanted.saturating_sub(listed(body).len());
                let Some(next) = body.get("next").filter(|next| !next.is_null() && left > 0) else { break };
                fields.insert("after".to_owned(), next.clone());
                fields.insert("most".to_owned(), left.min(PAGE).into());
                let more = self.ask_at(Some(&reply.instance), "hosts", fields.clone()).await;
                let more = more.ok().and_then(|replies| replies.replies.into_iter().next()?.body.ok());
                let Some(mut more) = more else {
                    replies.silent.push(reply.instance.clone());
                    break;
                };
                let hosts = [listed(body), listed(&more)].concat();
                if let Some(more) = more.as_object_mut() {
                    more.insert("hosts".to_owned(), hosts.into());
                }
                *body = more;
            }
        }
        Ok(replies)
    }
}

fn listed(page: &Value) -> &[Value] {
    page.get("hosts").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Connects, runs `action`, and closes the connection.
pub(super) fn connected(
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
            Err(why) => return failed(access, &why, out),
        };
        let exit = action(&instances, out).await;
        instances.close().await;
        exit
    })
}

/// Sends the request of a command to running instances and prints their replies.
pub fn run(command: &VerbCommand, system: &SystemContext<'_>, out: &mut Out) -> Exit {
    let VerbCommand { verb, fields, access } = command;
    let mut fields = fields.clone();
    if verb.kind == EndpointKind::Command && !fields.contains_key("who") {
        fields.insert("who".to_owned(), user(system).into());
    }
    let host = fields.get("name").and_then(Value::as_str).map(str::to_owned);
    connected(access, system, out, async |instances, out| {
        let replies = match verb.name {
            "hosts" => instances.hosts(fields).await,
            name => instances.ask(name, fields).await,
        };
        let replies = match replies {
            Ok(replies) => replies,
            Err(fault) => return failed(access, &fault.to_string(), out),
        };
        print(access, verb.name, &replies, out);
        if !access.json
            && replies.replies.iter().any(InstanceReply::is_unknown_host)
            && let Some(host) = host
            && let Some(similar) = complete::similar(&host, instances).await
        {
            say(&format!("did you mean `{similar}`?\n"));
        }
        if replies.is_success() { Exit::Success } else { Exit::Failure }
    })
}

fn print(access: &AccessArgs, verb: &str, replies: &InstanceReplies, out: &mut Out) {
    if access.json {
        out.text(&format!("{}\n", show::json(replies)));
        return;
    }
    out.text(&show::text(verb, replies));
    for line in show::problems(replies) {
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
pub(super) fn route(
    access: &AccessArgs,
    system: &SystemContext<'_>,
) -> Result<(Route, String), (Exit, String)> {
    let named = |default: &str| access.prefix.clone().unwrap_or_else(|| default.to_owned());
    if let Some(list) = &access.server {
        let brokers = Brokers::parse(list);
        let brokers = brokers.map_err(|error| (Exit::Usage, format!("error: --server: {error}\n")))?;
        let control = ControlConfig { server: Some(brokers), ..login(access)? };
        return Ok((Route::Server(Box::new(control)), named("quartermaster")));
    }
    let packaged = Path::new(PACKAGED_FILE);
    let (file, choria) = match &access.config {
        Some(file) => (file.as_path(), access.choria_config.as_deref()),
        None if packaged.exists() => (packaged, Some(Path::new(PACKAGED_CHORIA_FILE))),
        None => {
            let why = format!("error: {PACKAGED_FILE} does not exist: use --server or --config\n");
            return Err((Exit::Usage, why));
        }
    };
    match load(file, choria, system).usable() {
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
        Some(file) => match std::fs::read_to_string(file) {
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
