//! `quartermaster-mesh serve`, `invite`, `join`, `accept` and `machine list`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster::cli::out::{Out, say};
use quartermaster::cli::{LogArgs, list, log_to_stderr, table};
use quartermaster::config::parse_cfg_duration;
use quartermaster::exit::Exit;
use quartermaster_proto::mesh::join::{Invitation, purpose};
use quartermaster_proto::mesh::message::{decode, encode};
use quartermaster_proto::mesh::pattern::NamePattern;
use quartermaster_proto::mesh::signature::PublicNkey;
use serde_json::json;
use zeroize::Zeroizing;

use super::serve::{failed, serve, systemd_credential, watched};
use super::site::{SiteArgs, escaped, print, run_async};
use crate::client::bus::Bus;
use crate::join::{InvitationToken, JoinSettings, MeshAddress, run_machine};
use crate::mesh::{DeclaredState, MeshError, OwnBroker, SigningNkey, Site, members, now};
use crate::service::{self, MAX_LOGIN_SECONDS, ServeSettings};

/// Where the systemd units read a machine's credentials.
const DIR: &str = "/etc/quartermaster";
/// Longest invitation, in bytes.
const MAX_TOKEN: u16 = 16 * 1024;

#[derive(Debug, Clone, clap::Args)]
pub struct ServeArgs {
    /// Seconds for which the logins of machines are valid; they are renewed after half of that
    #[arg(long, value_name = "SECONDS", default_value_t = MAX_LOGIN_SECONDS, value_parser = 5..=MAX_LOGIN_SECONDS)]
    login_lifetime: i64,
}

pub(super) fn run_service(place: &SiteArgs, args: &ServeArgs, log: &LogArgs) -> Exit {
    let path =
        systemd_credential(ServeSettings::FILE).unwrap_or_else(|| place.site.join(ServeSettings::FILE));
    let settings = match std::fs::read(&path).map(Zeroizing::new) {
        Ok(text) => decode::<ServeSettings>(&text).map_err(|_| MeshError::Settings(path)),
        Err(_) if matches!(place.own_broker(), Ok(None)) => Err(MeshError::NoOwnBroker),
        Err(source) => Err(MeshError::Read { path, source }),
    };
    let Ok(mut settings) = settings.map_err(|error| failed(&error)) else { return Exit::Config };
    settings.servers = place.servers.clone().unwrap_or(settings.servers);
    let mut reporter = None;
    let begun = |heartbeat, bus: Bus| {
        reporter = watched(heartbeat, move || {
            if bus.is_connected() { "connected" } else { "waiting for the broker" }.to_owned()
        });
    };
    serve(log, None, |stop| service::run(settings, args.login_lifetime, begun, stop), |_| Exit::Failure)
}

#[derive(Debug, Clone, clap::Args)]
pub struct InviteArgs {
    /// The machines that may join with it: `web1` or `web[001-250].example.net`
    #[arg(value_name = "NODES", required_unless_present = "choria")]
    names: Option<NamePattern>,
    /// How long it can be used
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_cfg_duration)]
    valid_for: Duration,
    /// Print the three settings for the `configuration` in a helper's reply instead
    #[arg(long, conflicts_with_all = ["names", "valid_for"])]
    choria: bool,
}

pub(super) fn invite(place: &SiteArgs, args: &InviteArgs, out: &mut Out) -> Exit {
    run_async(async {
        // Machines get the address that `init` has saved; the operator may use another one.
        let broker = OwnBroker::open(&Site::open(&place.site)?)?.ok_or(MeshError::NoOwnBroker)?;
        let mesh = broker.address();
        let Some(names) = args.names.clone() else {
            let [servers, pin, login] = MeshAddress::CHORIA_KEYS;
            out.text(&format!("{:#}\n", json!({servers: mesh.servers, pin: mesh.pin, login: mesh.login})));
            return Ok(Exit::Success);
        };
        let key = SigningNkey::generate();
        let invitation = Invitation {
            names,
            key: key.public(),
            expires: now().seconds().saturating_add_unsigned(args.valid_for.as_secs()),
        };
        let signature = broker.controller.sign(0, purpose::INVITE, &encode(&invitation));
        out.text(&InvitationToken { mesh, invitation, signature, key }.encode());
        out.text("\n");
        Ok(Exit::Success)
    })
}

#[derive(Debug, Clone, clap::Args)]
pub struct JoinArgs {
    /// Join as the Choria server with this configuration, instead of reading an invitation from standard input
    #[arg(long, value_name = "FILE")]
    choria_config: Option<PathBuf>,
    /// This machine's name [default: the one in the invitation, or the host name if that has several]
    #[arg(long, value_name = "NAME", conflicts_with = "choria_config")]
    node: Option<String>,
    /// Folder for keys and settings. With the default, the systemd units of client and engine are enabled and started
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// For trials: run client and engine in this process, and write all files below DIR/root
    #[arg(long, requires = "dir")]
    run: bool,
    /// How long to retry
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_cfg_duration)]
    timeout: Duration,
}

pub(super) fn join(args: &JoinArgs, log: &LogArgs, out: &mut Out) -> Exit {
    log_to_stderr(log);
    run_async(async {
        let mut settings =
            args.choria_config.as_deref().map_or_else(read_invitation, JoinSettings::from_choria)?;
        settings.node = args.node.clone().unwrap_or(settings.node);
        let dir = args.dir.as_deref().unwrap_or(Path::new(DIR));
        crate::join::join(&settings, dir, args.timeout).await?;
        out.text(&format!("{} has joined the mesh\n", escaped(&settings.node)));
        if args.run {
            return Ok(Box::pin(run_machine(&settings, dir))
                .await
                .map_or_else(|error| failed(&*error), |()| Exit::Success));
        }
        let systemctl = |verb| {
            let status = std::process::Command::new("systemctl")
                .args([verb, "--quiet", "quartermaster-engine", "quartermaster-node"])
                .status();
            status.is_ok_and(|status| status.success())
        };
        if args.dir.is_none() && !["enable", "restart"].into_iter().all(systemctl) {
            say("error: could not start the units quartermaster-engine and quartermaster-node\n");
            return Ok(Exit::Failure);
        }
        Ok(Exit::Success)
    })
}

fn read_invitation() -> Result<JoinSettings, MeshError> {
    if io::stdin().is_terminal() {
        say("Paste the output of `quartermaster-mesh invite`, then press Enter and Ctrl-D:\n");
    }
    let mut token = Zeroizing::new(String::with_capacity(MAX_TOKEN.into()));
    io::stdin()
        .take(MAX_TOKEN.into())
        .read_to_string(&mut token)
        .map_err(MeshError::read("standard input"))?;
    JoinSettings::from_invitation(&token)
}

#[derive(Debug, Clone, clap::Args)]
pub struct AcceptArgs {
    /// The machine
    node: String,
    /// Accept only this key, which `join` has printed on the machine
    #[arg(long, value_name = "NKEY")]
    key: Option<PublicNkey>,
}

pub(super) fn accept(place: &SiteArgs, args: &AcceptArgs, out: &mut Out) -> Exit {
    run_async(async {
        let _lock = Site::open(&place.site)?.lock()?;
        let (mut broker, connections) = place.connect_service().await?;
        let key = crate::mesh::accept(&mut broker, &connections.state, &args.node, args.key).await?;
        out.text(&format!("accepted {} with the key {key}\n", escaped(&args.node)));
        Ok(Exit::Success)
    })
}

pub(super) async fn list_machines(place: &SiteArgs, json: bool, out: &mut Out) -> Result<Exit, MeshError> {
    let (broker, connections) = place.connect_service().await?;
    let declared = DeclaredState::load(&connections.state, &broker.controller.public()).await?;
    let (members, pending) = members(&connections.state).await?;
    let mut machines: BTreeMap<_, _> =
        declared.machines("@all").into_iter().map(|node| (node, ("not-joined", None))).collect();
    let members = members
        .into_iter()
        .map(|member| (if member.removed.is_some() { "removed" } else { "joined" }, member.request));
    for (state, request) in members.chain(pending.into_iter().map(|request| ("pending", request))) {
        machines.insert(request.keys.node, (state, Some(request.keys.client.to_string())));
    }
    let (mut table, mut rows) = (table(&["machine", "state", "groups", "key"]), Vec::new());
    for (node, (state, key)) in &machines {
        let groups: Vec<_> = declared.targets(node).into_iter().skip(1).collect();
        table.add_row([&escaped(node), *state, &groups.join(" "), key.as_deref().unwrap_or_default()]);
        rows.push(json!({"node": node, "state": state, "groups": groups, "key": key}));
    }
    print(out, json, &rows.into(), &list(table));
    Ok(Exit::Success)
}
