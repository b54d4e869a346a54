//! What `init` tells the user: which file goes where, and what to do next.

use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::quote::quoted;

use super::InitArgs;
use crate::site::Site;
use crate::site::networks::DEFAULT_NETWORK;
use crate::site::report::{CREATE_SECRET, broker_commands, chain_with_and, peer_warning, srv_records};

const PUPPET_WARNING: &str = "\
Warning: a running server that gets provisioning.jwt enters provisioning mode at its next restart, unless its
configuration has `plugin.choria.server.provision = false`. Provisioning replaces its settings and policies.
If Puppet manages your servers, follow these steps in order, see docs/switching.md#a-network-that-puppet-manages:
  1. Set `plugin.choria.server.provision = false` on all servers.
  2. Put their settings and policies into provisioner/rules.yaml.
  3. Set `manage_server_config: false` for the servers that Quartermaster should take over.
  4. Only then copy provisioning.jwt to those servers.";

pub(super) fn report(args: &InitArgs, site: &Site) -> String {
    let kind = if site.description.uses_tokens() { "tokens" } else { "certificates" };
    let mut text =
        vec![format!("Created the files for a Choria network with {kind} in {}:\n", site.dir.display())];

    text.extend(directory_lines(args, site));
    text.extend(warnings(args, site).iter().map(|warning| format!("\n{warning}")));
    text.push("\nNext:".to_owned());
    text.extend(
        chain_with_and(next_commands(args, site))
            .iter()
            .map(|command| fold_for_stdout(&format!("  {command}"))),
    );
    text.join("\n") + "\n"
}

/// A line for each directory that was written, which says what it is for.
fn directory_lines(args: &InitArgs, site: &Site) -> Vec<String> {
    let Site { description, files, dir, .. } = site;

    let install_dir =
        description.brokers.first().map_or_default(|broker| description.broker_install_dir(dir, broker));
    let broker = match description.brokers.len() {
        _ if description.joined && files.has("broker/image.public") => {
            format!(
                "on each broker, copy image.public to {install_dir} and add the lines of additions.conf to its \
                 configuration"
            )
        }
        _ if description.joined => {
            "add the lines of additions.conf to each broker's configuration; the brokers also need JetStream"
                .to_owned()
        }
        1 => format!("the broker's configuration and credentials, to be used from {install_dir}"),
        _ => format!("one directory for each broker, to be copied to {install_dir} on its machine"),
    };

    let provisioner = format!(
        "Quartermaster's files, to be used from {}; edit rules.yaml to configure your servers",
        description.provisioner_install_dir(dir)
    );

    let image = if files.has("image/provisioning.jwt") && !args.admission {
        "install.sh prepares a server or a machine image; any machine with these files can enroll under a new name"
    } else {
        "install.sh prepares a server or a machine image"
    };

    let folders = [
        (
            "site.yaml",
            "describes the deployment; keep this directory, and make changes with `quartermaster site`",
        ),
        ("broker/", broker.as_str()),
        ("provisioner/", &provisioner),
        ("image/", image),
        ("client/", "your admin credentials; try them with: client/choria ping"),
        ("vault/", "setup.sh moves the intermediate CA that signs server certificates into Vault"),
        (
            "offline/",
            "the network's root keys: move them off this machine; enrolling and renewing servers \
             doesn't need them",
        ),
    ];

    let mut written = folders.to_vec();
    written.retain(|(folder, _)| files.staged_names().any(|name| name.starts_with(folder)));
    if args.mesh.is_some() {
        written.push((
            "mesh/",
            "the keys of the mesh and the configuration of its brokers, see docs/mesh/index.md",
        ));
    }
    let line = |(name, about): (&str, &str)| {
        // The description is wrapped with blanks in place of the name, so that its further lines stay in its column.
        let folded = fold_for_stdout(&format!("{:16}{about}", ""));
        format!("  {name:<14}{}", folded.trim_start())
    };
    written.into_iter().map(line).collect()
}

fn warnings(args: &InitArgs, site: &Site) -> Vec<String> {
    let mut warnings = Vec::from_iter(peer_warning(site.description.own_brokers_in(DEFAULT_NETWORK)));
    warnings.extend(site.notes.iter().cloned());

    if args.srv_domain.is_some() {
        warnings.push(format!("Publish these records in DNS:\n  {}", srv_records(site).join("\n  ")));
    }
    if args.ca.is_some() && args.vault.is_none() {
        let warning = "Keep the private key of your CA offline. provisioner/signer.key is the key of a new \
             intermediate CA, or a copy of your CA's key if your CA does not allow intermediate CAs.";
        warnings.push(warning.to_owned());
    }
    if site.description.joined {
        warnings.push(PUPPET_WARNING.to_owned());
    }
    warnings
}

/// The shell commands that start the brokers and the provisioner, and let the first server join.
fn next_commands(args: &InitArgs, site: &Site) -> Vec<String> {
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
        // With `--jwt`, the images enroll their machines already.
        next("scp -r image SERVER:");
        next("ssh SERVER image/install.sh");
    }
    next("quartermaster hosts");
    commands
}
