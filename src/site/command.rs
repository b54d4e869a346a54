//! `quartermaster site`: shows and changes site.yaml, the description of a network that `init` has made.
//!
//! A subcommand only edits the description in memory. [`Site::commit`] then checks it and makes the files
//! match it.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use quartermaster_actors::broker::ServerAddress;
use quartermaster_common::address::without_credentials;
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;

use super::description::{parse_address, parse_host, parse_network_name, parse_operator_name};
use super::install::{InstallArgs, install};
use super::networks::DEFAULT_NETWORK;
use super::operators::DescribeInvitations;
use super::{Description, FolderArgs, Site, SiteError, finish, renew, rotation};

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Every change preserves the keys and your edits, and prints which files to copy and which \
         services to restart. See docs/site.md."
)]
pub struct SiteArgs {
    #[command(subcommand)]
    command: SiteCommand,
    #[command(flatten)]
    folder: FolderArgs,
    /// Make the change even if it can lock servers out or lose their records, or install files that have errors
    #[arg(long, global = true)]
    force: bool,
}

#[derive(Debug, Clone, Subcommand)]
enum SiteCommand {
    /// Show site.yaml, credential expiry and outdated files
    Show,
    /// Update the files after a site.yaml edit or a directory move
    Apply {
        /// Also recreate this missing file or directory; recreated credentials get new keys
        #[arg(long, value_name = "PATH")]
        missing: Vec<PathBuf>,
    },
    /// Change settings in site.yaml, and regenerate the files
    Set {
        /// A key of site.yaml and its value; separate list items with commas
        #[arg(value_name = "KEY=VALUE", required = true)]
        settings: Vec<String>,
    },
    /// Add brokers, a broker network, instances, admins or readers
    Add {
        #[command(flatten)]
        members: MemberArgs,
        /// The brokers of the network, each as HOST or HOST:PORT
        #[arg(long = "broker", value_name = "HOST", num_args = 1.., value_delimiter = ',')]
        #[arg(required_if_eq("kind", "network"))]
        brokers: Vec<String>,
    },
    /// Remove brokers, former broker names, broker networks, instances, admins or readers
    Remove(MemberArgs),
    /// Rename a broker, instance, admin or reader
    Rename {
        /// What to rename
        kind: MemberKind,
        /// The current name
        old: String,
        /// The new name
        new: String,
    },
    /// Install the provisioner's files and state on this machine
    Install(InstallArgs),
}

#[derive(Debug, Clone, clap::Args)]
struct MemberArgs {
    /// What to add or remove
    kind: MemberKind,
    /// The names; a broker can be given as HOST or HOST:PORT
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum MemberKind {
    #[value(alias = "brokers")]
    Broker,
    #[value(alias = "networks")]
    Network,
    #[value(alias = "instances")]
    Instance,
    #[value(alias = "admins")]
    Admin,
    #[value(alias = "readers")]
    Reader,
}

pub(crate) fn run(args: &SiteArgs, invitations: DescribeInvitations, out: &mut Out) -> Exit {
    let result = match &args.command {
        SiteCommand::Show => show(&args.folder),
        SiteCommand::Install(options) => install(options, &args.folder, args.force),
        SiteCommand::Apply { missing } => edit_and_commit(args, invitations, |site| {
            site.paths_to_recreate.clone_from(missing);
            Ok(())
        }),
        SiteCommand::Set { settings } => edit_and_commit(args, invitations, |site| {
            settings.iter().try_for_each(|setting| set(&mut site.description, setting))
        }),
        SiteCommand::Add { members: MemberArgs { kind: MemberKind::Network, names }, brokers } => {
            edit_and_commit(args, invitations, |site| add_network(&mut site.description, names, brokers))
        }
        SiteCommand::Add { brokers, .. } if !brokers.is_empty() => {
            Err(SiteError::Usage("--broker only applies to `site add network`: omit it".to_owned()))
        }
        SiteCommand::Add { members: MemberArgs { kind, names }, .. } => {
            edit_and_commit(args, invitations, |site| {
                refuse_credentials(*kind, names)?;
                names
                    .iter()
                    .try_for_each(|name| replace_member(&mut site.description, *kind, None, Some(name)))
            })
        }
        SiteCommand::Remove(MemberArgs { kind, names }) => edit_and_commit(args, invitations, |site| {
            refuse_credentials(*kind, names)?;
            names.iter().try_for_each(|name| replace_member(&mut site.description, *kind, Some(name), None))
        }),
        SiteCommand::Rename { kind, old, new } => edit_and_commit(args, invitations, |site| {
            // The description alone would show a removal and an addition. Noting the rename lets this person
            // keep their lines in the access policies of servers.
            if matches!(kind, MemberKind::Admin | MemberKind::Reader) {
                site.renames.push((old.to_ascii_lowercase(), new.clone()));
            }
            replace_member(&mut site.description, *kind, Some(old), Some(new))
        }),
    };
    finish(result, out)
}

/// Returns the report for the user.
fn edit_and_commit(
    args: &SiteArgs,
    invitations: DescribeInvitations,
    edit: impl FnOnce(&mut Site) -> Result<(), String>,
) -> Result<String, SiteError> {
    let mut site = Site::open(&args.folder)?;
    site.is_forced = args.force;

    edit(&mut site).map_err(SiteError::Usage)?;
    // The commit may replace the credentials with which the instances are asked.
    site.note_invitations(invitations)?;
    Ok(site.commit()?.to_string())
}

fn show(args: &FolderArgs) -> Result<String, SiteError> {
    let site = Site::open(&FolderArgs { dry_run: true, ..args.clone() })?;

    let mut parts = vec![site.description.text_with(&site.overrides()?), renew::expiry_table(&site)?];
    if let Some(line) = rotation::summary(&site)? {
        parts.push(line + "\n");
    }

    // In a dry run, this only reports the files that don't match.
    parts.push(site.commit()?.to_string());
    Ok(parts.join("\n"))
}

fn set(description: &mut Description, setting: &str) -> Result<(), String> {
    let (key, value) = setting.split_once('=').ok_or_else(|| {
        format!("write KEY=VALUE, such as service=true, not {:?}", without_credentials(setting))
    })?;
    description.set(&key.trim().replace('-', "_"), value).map_err(|error| error.to_string())
}

/// Names are split at commas, so the error about one of them could quote a part of a password.
fn refuse_credentials(kind: MemberKind, names: &[String]) -> Result<(), String> {
    if matches!(kind, MemberKind::Broker) && names.iter().any(|name| name.contains('@')) {
        return Err("write brokers as HOST or HOST:PORT, without user and password".to_owned());
    }
    Ok(())
}

/// Adds a network, or further brokers to an existing one.
fn add_network(site: &mut Description, names: &[String], brokers: &[String]) -> Result<(), String> {
    refuse_credentials(MemberKind::Broker, brokers)?;
    let ([name], [_, ..]) = (names, brokers) else {
        return Err("add one network at a time, with `site add network NAME --broker HOST...`".to_owned());
    };

    let name = parse_network_name(name).map_err(|error| error.to_string())?;
    let list = site.networks.entry(name).or_default();
    for broker in brokers {
        let broker = parse_address(broker).map_err(|error| error.to_string())?;
        if !list.contains(&broker) {
            list.push(broker);
        }
    }
    Ok(())
}

fn remove_network(site: &mut Description, name: &str) -> Result<(), String> {
    if name == DEFAULT_NETWORK {
        return Err(
            "the network `default` can't be removed, because servers are provisioned through it".to_owned()
        );
    }

    let brokers = site.networks.remove(name).ok_or_else(|| {
        format!(
            "site.yaml has no network {name:?}; run `quartermaster site show` to see its networks. If you \
             declared it in provisioner.yaml, remove it there"
        )
    })?;
    site.former_brokers.retain(|_, present| !brokers.contains(present));
    Ok(())
}

/// Adds a member (only `new`), removes one (only `old`), or renames one (both).
fn replace_member(
    site: &mut Description,
    kind: MemberKind,
    old: Option<&str>,
    new: Option<&str>,
) -> Result<(), String> {
    let (list, new) = match kind {
        MemberKind::Broker => return replace_broker(site, old, new),
        MemberKind::Network if let (Some(name), None) = (old, new) => return remove_network(site, name),
        MemberKind::Network => {
            return Err("a network can't be renamed; add another one, move the servers, and remove this one"
                .to_owned());
        }
        MemberKind::Instance => (&mut site.instances, new.map(parse_host)),
        MemberKind::Admin => (&mut site.admins, new.map(parse_operator_name)),
        MemberKind::Reader => (&mut site.readers, new.map(parse_operator_name)),
    };
    let new = new.transpose().map_err(|error| error.to_string())?;

    let Some(old) = old else {
        // Adding a member again changes nothing, so an interrupted command can be repeated.
        if let Some(new) = new
            && !list.contains(&new)
        {
            list.push(new);
        }
        return Ok(());
    };

    let place = list
        .iter()
        .position(|name| name.eq_ignore_ascii_case(old))
        .ok_or_else(|| unknown_member_error(old))?;
    list.splice(place..=place, new);
    Ok(())
}

/// Like [`replace_member`]. The old address of a renamed broker is kept as a former one, because servers still use
/// it.
fn replace_broker(site: &mut Description, old: Option<&str>, new: Option<&str>) -> Result<(), String> {
    let old = old.map(|name| find_broker(site, name)).transpose()?;
    let new = match (new, &old) {
        // A new name without a port keeps the old port.
        (Some(name), Some(old)) if let Ok(name) = parse_host(name) => {
            Some(ServerAddress::new(name, old.port()))
        }
        (name, _) => name.map(parse_address).transpose().map_err(|error| error.to_string())?,
    };

    match (old, &new) {
        (Some(old), Some(new)) => {
            if !site.has_broker(&old) {
                return Err(format!("{} is a former name of a broker; use its current name", old.host()));
            }

            // `former_brokers` maps each former address to the present one, so those follow the rename too.
            let present = site.brokers.iter_mut().chain(site.networks.values_mut().flatten());
            for address in present.chain(site.former_brokers.values_mut()) {
                if *address == old {
                    address.clone_from(new);
                }
            }
            site.former_brokers.insert(old, new.clone());
        }
        (Some(old), None) => {
            for list in site.networks.values_mut().chain([&mut site.brokers]) {
                list.retain(|broker| *broker != old);
            }
            site.former_brokers.retain(|former, present| *former != old && *present != old);
        }
        (None, Some(new)) if !site.brokers.contains(new) => site.brokers.push(new.clone()),
        (None, _) => {}
    }

    // An address that is in use again is no longer a former one.
    if let Some(new) = &new {
        site.former_brokers.remove(new);
    }
    Ok(())
}

/// Finds a present or former address. The port may be left out if the host has only one broker.
fn find_broker(site: &Description, name: &str) -> Result<ServerAddress, String> {
    let known = || site.all_brokers().chain(site.former_brokers.keys());
    let on_host: Vec<_> = known().filter(|broker| broker.host().eq_ignore_ascii_case(name)).collect();
    if let [only] = on_host.as_slice() {
        return Ok((*only).clone());
    }

    let wanted = parse_address(name).map_err(|error| error.to_string())?;
    known().find(|broker| **broker == wanted).cloned().ok_or_else(|| unknown_member_error(name))
}

fn unknown_member_error(name: &str) -> String {
    format!(
        "{name:?} is not in that list in site.yaml; run `quartermaster site show` to see the brokers, \
         instances, admins and readers"
    )
}
