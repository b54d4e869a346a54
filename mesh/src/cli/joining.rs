//! `quartermaster-mesh invite`, `join` and `accept`: how a machine becomes a member.
//!
//! An operator prints a signed invitation with `invite`, and `join` uses it on the machine. If a machine with
//! that name has joined before, the operator confirms the new keys with `accept`.

use std::io;
use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::child::system_tool;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{LogArgs, log_to_stderr};
use quartermaster_common::clock::now;
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::join::{Invitation, NamePattern, purpose};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use serde_json::json;
use zeroize::Zeroizing;

use super::daemon::print_error;
use super::site::{CommandResult, SiteArgs, escaped, fail};
use crate::error::MeshError;
use crate::join::{InvitationToken, JoinSettings, MeshAddress};
use crate::machine::run_machine;
use crate::operator::Site;
use crate::signer::SigningNkey;

/// Where the systemd units read a machine's credentials.
const DIR: &str = "/etc/quartermaster";

/// Longest invitation, in bytes.
const MAX_TOKEN: u16 = 16 * 1024;

#[derive(Debug, Clone, clap::Args)]
pub struct InviteArgs {
    /// The machines that may join with this invitation (a join token): `web1` or `web[001-250].example.net`
    #[arg(value_name = "NODES", required_unless_present = "choria")]
    names: Option<NamePattern>,
    /// How long the invitation is valid
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_cfg_duration)]
    valid_for: Duration,
    /// For short-lived machines, as in autoscaling: a name can be reused after ten minutes offline, and
    /// machines that stay offline are deleted
    #[arg(long)]
    ephemeral: bool,
    /// Instead of an invitation, print the settings that let Choria servers join; add them to
    /// `configuration` in your rules or your helper's response
    #[arg(long, conflicts_with_all = ["names", "valid_for", "ephemeral"])]
    choria: bool,
}

pub(super) fn invite(site_args: &SiteArgs, args: &InviteArgs, out: &mut Out) -> CommandResult {
    // Machines get the address that `init` has saved; the operator may use another one.
    let broker = SiteArgs { servers: None, ..site_args.clone() }.own_broker()?;
    let mesh = broker.address();
    // With `--choria`, machines prove their names with their Choria credentials, and need only the address.
    let Some(names) = args.names.clone() else {
        let [servers, pin, join_jwt] = MeshAddress::CHORIA_KEYS;
        let mut settings = json!({servers: mesh.servers, pin: mesh.pin, join_jwt: mesh.join_jwt});
        if let Some((settings, ca)) = settings.as_object_mut().zip(mesh.ca) {
            settings.insert(MeshAddress::CHORIA_CA_KEY.to_owned(), json!(ca));
        }
        out.text(&format!("{settings:#}\n"));
        return Ok(Exit::Success);
    };

    // The token has this key's private half, with which a machine proves that it holds the invitation.
    let key = SigningNkey::generate();
    let invitation = Invitation {
        names,
        key: key.public(),
        ephemeral: args.ephemeral,
        expires: now().seconds().saturating_add_unsigned(args.valid_for.as_secs()),
    };
    let signature = broker.controller.sign(0, purpose::INVITE, &encode(&invitation));

    out.text(&InvitationToken { mesh, invitation, signature, key }.encode());
    out.text("\n");
    Ok(Exit::Success)
}

#[derive(Debug, Clone, clap::Args)]
pub struct JoinArgs {
    /// Authenticate with the credentials of the Choria server that has this configuration file, instead of
    /// reading an invitation from standard input
    #[arg(long, value_name = "FILE")]
    choria_config: Option<PathBuf>,
    /// This machine's name [default: the one in the invitation, or the host name if the invitation is for
    /// several machines]
    #[arg(long, value_name = "NAME", conflicts_with = "choria_config")]
    node: Option<String>,
    /// Directory for keys and settings. With the default, the systemd units of client and engine are enabled
    /// and started
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// For trying it out: run the client and the engine in this process, and write all files below DIR/root
    #[arg(long, requires = "dir")]
    run: bool,
    /// How long to retry
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_cfg_duration)]
    timeout: Duration,
}

pub(super) async fn join(args: &JoinArgs, log: &LogArgs, out: &mut Out) -> CommandResult {
    log_to_stderr(log);
    let mut settings = match &args.choria_config {
        Some(path) => JoinSettings::from_choria(path)?,
        None => read_invitation()?,
    };
    settings.node = args.node.clone().unwrap_or(settings.node);

    let dir = args.dir.as_deref().unwrap_or(Path::new(DIR));
    crate::join::join(&settings, dir, args.timeout).await?;
    out.text(&format!("{} has joined the mesh\n", escaped(&settings.node)));

    if args.run {
        return match Box::pin(run_machine(&settings, dir)).await {
            Ok(()) => Ok(Exit::Success),
            Err(error) => Ok(print_error(&*error)),
        };
    }

    if args.dir.is_none() {
        let has_started = systemctl("enable") && systemctl("restart");
        if !has_started {
            return Ok(fail(
                "could not start the units quartermaster-engine and quartermaster-node: see \
                 `systemctl status` for these units",
            ));
        }
    }
    Ok(Exit::Success)
}

/// Runs `systemctl` for the units of client and engine, and returns whether it has succeeded.
fn systemctl(verb: &str) -> bool {
    let status = system_tool("systemctl")
        .args([verb, "--quiet", "quartermaster-engine", "quartermaster-node"])
        .status();
    status.is_ok_and(|status| status.success())
}

fn read_invitation() -> Result<JoinSettings, MeshError> {
    if io::stdin().is_terminal() {
        say("Paste the output of `quartermaster-mesh invite NAMES`, then press Enter and Ctrl-D:\n");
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

pub(super) async fn accept(site_args: &SiteArgs, args: &AcceptArgs, out: &mut Out) -> CommandResult {
    let _lock = Site::open(&site_args.site)?.lock()?;
    let key = Box::pin(site_args.connect_to_change().await?.accept(&args.node, args.key)).await?;
    out.text(&format!("accepted {} with the key {key}\n", escaped(&args.node)));
    Ok(Exit::Success)
}
