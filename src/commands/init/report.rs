//! What `init` tells the user: which file goes where, and what to do next.
//!
//! If the site has joined an existing network, its brokers only need additional settings. New servers need
//! provisioning.jwt, and with `--admission` also an invitation.

use quartermaster_runtime::internal::fold_for_stdout;
use quartermaster_runtime::internal::quoted;

use super::InitArgs;
use crate::commands::site::Site;
use crate::commands::site::report::{CREATE_SECRET, broker_commands, chained, peer_warning, srv_records};

const PUPPET_WARNING: &str = "\
Warning: provisioning.jwt captures every running server whose configuration lacks
`plugin.choria.server.provision = false`. At its next restart, its settings and policies are replaced.
If Puppet manages your servers, keep this order, see docs/switching.md#a-network-that-puppet-manages:
  1. Set `plugin.choria.server.provision = false` on all servers.
  2. Put their settings and policies into provisioner/rules.yaml.
  3. Set `manage_server_config: false` for the servers that Quartermaster is to take over.
  4. Only then give those servers provisioning.jwt.";

pub(super) fn report(args: &InitArgs, site: &Site) -> String {
    let kind = if site.description.uses_tokens() { "tokens" } else { "certificates" };
    let mut text = vec![format!("Created the files of a network with {kind} in {}:\n", site.dir.display())];

    text.extend(folders(args, site));
    text.extend(warnings(args, site).iter().map(|warning| format!("\n{warning}")));
    text.push("\nNext:".to_owned());
    text.extend(chained(commands(args, site)).iter().map(|command| fold_for_stdout(&format!("  {command}"))));
    text.join("\n") + "\n"
}

/// A line for each folder that was written, which says what it is for.
fn folders(args: &InitArgs, site: &Site) -> Vec<String> {
    let Site { description, files, dir, .. } = site;

    // The path at which the files will be on the broker's machine.
    let home =
        description.brokers.first().map(|broker| description.broker_home(dir, broker)).unwrap_or_default();
    let broker = match description.brokers.len() {
        _ if description.joined && files.has("broker/image.public") => {
            format!("copy image.public to {home} of each broker, and add the lines of additions.conf")
        }
        _ if description.joined => {
            "add the lines of additions.conf to each broker, which also needs JetStream".to_owned()
        }
        1 => format!("for the broker, as {home}"),
        _ => format!("one folder for each broker, as {home}"),
    };

    let provisioner = format!(
        "for Quartermaster, as {}; rules.yaml decides what servers become",
        description.provisioner_home(dir)
    );

    let image = match (files.has("image/provisioning.jwt"), args.admission) {
        (_, true) => "for the image of every server; docs/admission.md says where each file goes",
        (true, false) => {
            "provisioning.jwt is for every server, in /etc/choria; any machine that has it can join under an allowed name"
        }
        (false, false) => "quartermaster-evidence binds names to machines, see docs/admission.md",
    };

    let folders = [
        ("site.yaml", "describes the network; change it with `quartermaster site`, and keep this folder"),
        ("broker/", broker.as_str()),
        ("provisioner/", &provisioner),
        ("image/", image),
        ("", "quartermaster-rescue lets a server that is locked out return, see docs/rescue.md"),
        ("client/", "for you: client/choria ping"),
        ("vault/", "setup.sh moves the CA for servers into Vault"),
        ("offline/", "the keys of the whole network: move them off this machine; only new logins need them"),
    ];

    let mut written = folders.to_vec();
    // The line without a name continues that of `image/`, and always stays.
    written.retain(|(folder, _)| files.names().any(|name| name.starts_with(folder)));
    if args.mesh.is_some() {
        written.push(("mesh/", "the keys of the mesh and the files of its brokers, see docs/mesh/index.md"));
    }
    let line = |(name, about): (&str, &str)| {
        // Folded without its name, the description continues in its own column.
        let folded = fold_for_stdout(&format!("{:16}{about}", ""));
        format!("  {name:<14}{}", folded.trim_start())
    };
    written.into_iter().map(line).collect()
}

fn warnings(args: &InitArgs, site: &Site) -> Vec<String> {
    let mut warnings = Vec::from_iter(peer_warning(site));
    warnings.extend(site.notes.iter().cloned());

    if args.srv_domain.is_some() {
        warnings.push(format!("Publish these records in DNS:\n  {}", srv_records(site).join("\n  ")));
    }
    if args.ca.is_some() && args.vault.is_none() {
        let warning = "Keep the key of your CA offline. provisioner/signer.key is only a copy of it if it allows no CA below it.";
        warnings.push(warning.to_owned());
    }
    if site.shared.trusted.is_none() {
        warnings.push("Without --broker-ca, the certificates of the brokers are not verified.".to_owned());
    }
    if site.description.joined {
        warnings.push(PUPPET_WARNING.to_owned());
    }
    warnings
}

/// The shell commands that start the brokers and the provisioner, and let the first server join.
fn commands(args: &InitArgs, site: &Site) -> Vec<String> {
    let mut commands = Vec::new();
    if std::env::current_dir().is_ok_and(|here| here != site.dir) {
        commands.push(format!("cd {}", quoted(&site.dir.to_string_lossy())));
    }
    if args.vault.is_some() {
        commands.push("vault/setup.sh".to_owned());
    }
    if !site.description.joined {
        commands.extend(site.description.brokers.iter().flat_map(|broker| broker_commands(site, broker)));
    }

    let mut next = |command: &str| commands.push(command.to_owned());
    if args.kubernetes {
        next(CREATE_SECRET);
        next(
            "helm install quartermaster ./quartermaster-chart-*.tgz --set replicas=3 --set image.repository=REGISTRY/quartermaster",
        );
    } else if args.service {
        next("quartermaster site install");
        next("systemctl enable --now quartermaster");
    } else {
        next("quartermaster run &");
    }

    if args.admission {
        let names = quoted(args.names.first().map_or("", String::as_str));
        next(&format!("quartermaster invite {names} > invitation.json"));
    } else if args.jwt.is_none() {
        // With `--jwt`, the images would have the file already. Both `enable` and `restart` are needed:
        // Choria's rpm doesn't enable the server, and its deb has started it without the file.
        next("scp image/provisioning.jwt SERVER:/etc/choria/");
        next("ssh SERVER 'systemctl enable choria-server && systemctl restart choria-server'");
    }
    next("quartermaster hosts");
    commands
}
