//! The configuration files that `init` writes, and what it tells the user.

use std::collections::BTreeMap;

use quartermaster_proto::choria::network::PEER_PORT_OFFSET;
use serde_json::json;

use super::files::NewFiles;
use super::network::{CALLERS, CERTIFIED, SharedValues};
use super::site::{NetworkPlan, SERVICE_FOLDER, SERVICE_GROUP};

/// The mount of the PKI in Vault.
const PKI: &str = "choria-pki";

fn lines(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| line + "\n").collect()
}

/// One word for a shell.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:,".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

pub(super) fn provisioner(site: &NetworkPlan<'_>, shared: &SharedValues) -> String {
    let (args, folder) = (site.args, site.provisioner_folder());
    let path = |name: &str| json!(format!("{folder}/{name}"));
    let mut text = vec![
        "# `quartermaster check --print-default` explains every key. This file contains secrets.".to_owned(),
        "strict: true\nchoria_cfg: choria.cfg\nrules: rules.yaml\n".to_owned(),
        format!(
            "token: {}\nbroker_provisioning_password: {}\n",
            json!(*shared.token),
            json!(*shared.password)
        ),
    ];
    if let Some(issuer) = shared.issuer {
        text.extend([
            format!("features: {{jwt: true, ed25519: true}}\njwt_verify_cert: \"{}\"", hex::encode(issuer)),
            format!("jwt_signing_key: {}\njwt_signing_token: {}", path("signer.seed"), path("signer.jwt")),
            "server_jwt_validity: 90d\n".to_owned(),
            format!(
                "fleet:\n  token_file: {}\n  seed_file: {}\n  collectives: [choria]",
                path("fleet.jwt"),
                path("fleet.seed")
            ),
        ]);
    } else {
        let signer = match &args.vault {
            Some(address) => format!(
                "vault: {{address: {}, path: {PKI}/sign/server, token_file: vault.token}}",
                json!(address)
            ),
            None => "ca: {certificate: signer.pem, key: signer.key}".to_owned(),
        };
        text.extend([
            format!("features: {{jwt: true}}\njwt_verify_cert: {}", path("image.public")),
            format!("certificates:\n  names: {}\n  validity: 90d\n  {signer}\n", json!(args.names)),
            "fleet:\n  collectives: [mcollective]".to_owned(),
        ]);
    }
    text.push("renewal: {enabled: true}\nduplicates: wait\n".to_owned());
    text.extend(args.admission.then(|| "admission: {new: invited, machine_keys: required}\n".to_owned()));
    text.push(format!(
        "listen: {}\nweb:\n  admin_token_file: {}",
        json!(args.listen.to_string()),
        path("admin.token")
    ));
    text.push(if args.service {
        "logfile: /var/log/quartermaster/quartermaster.log".to_owned()
    } else {
        format!("state_dir: {}\nlogfile: stderr", path("state"))
    });
    lines(text)
}

/// A choria.cfg for the login with the files `LOGIN.*` in `folder`.
fn login(
    site: &NetworkPlan<'_>,
    shared: &SharedValues,
    identity: &str,
    folder: &str,
    login: &str,
) -> Vec<String> {
    let (provider, endings) = if site.uses_tokens {
        ("choria", [("token_file", "jwt"), ("seed_file", "seed")])
    } else {
        ("file", [("certificate", "pem"), ("key", "key")])
    };
    let mut text = vec![
        format!("identity = {identity}"),
        format!("plugin.choria.middleware_hosts = {}", site.urls),
        "plugin.choria.use_srv = false".to_owned(),
        format!("plugin.security.provider = {provider}"),
    ];
    text.extend(
        endings.map(|(key, ending)| format!("plugin.security.{provider}.{key} = {folder}/{login}.{ending}")),
    );
    text.extend(shared.verifies_brokers.then(|| format!("plugin.security.{provider}.ca = {folder}/ca.pem")));
    text
}

fn names(site: &NetworkPlan<'_>) -> [&'static str; 2] {
    if site.uses_tokens { CALLERS } else { CERTIFIED }
}

pub(super) fn provisioner_login(site: &NetworkPlan<'_>, shared: &SharedValues) -> String {
    let [identity, _] = names(site);
    lines(login(site, shared, identity, &site.provisioner_folder(), "provisioner"))
}

pub(super) fn client_login(site: &NetworkPlan<'_>, shared: &SharedValues) -> String {
    let [_, identity] = names(site);
    let mut text = login(site, shared, identity, &site.dir.join("client").display().to_string(), "admin");
    text.extend(shared.issuer.map(|issuer| {
        format!(
            "plugin.security.issuer.names = choria\nplugin.security.issuer.choria.public = {}",
            hex::encode(issuer)
        )
    }));
    lines(text)
}

/// `mesh` has the settings with which servers join a mesh.
pub(super) fn rules(site: &NetworkPlan<'_>, mesh: &BTreeMap<String, String>) -> String {
    let mesh = lines(mesh.iter().map(|(key, value)| format!("    {key}: {}", json!(value))));
    let [_, admin] = names(site);
    format!(
        r#"# What each server becomes, see docs/rules.md. A change applies at once; `quartermaster helper test --identity NAME` tries it.
# Quartermaster fills in the name, the brokers, the security settings and the policy for renewal.
all:
  configuration:
    plugin.actionpolicy.enable_default: true
{mesh}  action_policies:
    # For every agent without a policy of its own. Tabs separate the fields.
    default.policy: "policy default deny\nallow\tchoria={admin}\t*\t*\t*\n"

# The first match wins. Other servers are deferred.
rules:
  - names: {}
"#,
        json!(site.args.names)
    )
}

/// What an existing broker needs. `needs_key`: it doesn't know the key of provisioning.jwt yet.
pub(super) fn broker_additions(site: &NetworkPlan<'_>, shared: &SharedValues, needs_key: bool) -> String {
    let password = format!("plugin.choria.network.provisioning.client_password = {}", *shared.password);
    let key = needs_key.then(|| {
        format!("plugin.choria.network.provisioning.signer_cert = {}/image.public", site.broker_folder())
    });
    lines([password].into_iter().chain(key))
}

pub(super) fn vault_setup(site: &NetworkPlan<'_>) -> String {
    format!(
        r#"#!/bin/sh
# Gives Vault the CA for servers, and writes the provisioner's token. Log in to Vault first. For OpenBao, set VAULT=bao.
set -eu
cd "$(dirname "$0")"
vault=${{VAULT:-vault}}
export VAULT_ADDR={address}
"$vault" secrets enable -path={PKI} -max-lease-ttl=8760h pki
"$vault" write {PKI}/config/ca pem_bundle=@bundle.pem >/dev/null
"$vault" write {PKI}/roles/server allowed_domains={names} allow_glob_domains=true allow_bare_domains=true \
  allow_wildcard_certificates=false allow_localhost=false allow_ip_sans=false server_flag=false \
  use_csr_common_name=false use_csr_sans=false max_ttl=8760h >/dev/null
echo 'path "{PKI}/sign/server" {{ capabilities = ["update"] }}' | "$vault" policy write {PKI} -
# Quartermaster renews the token while it signs certificates; it ends after a year without any.
"$vault" write sys/auth/token/tune max_lease_ttl=8760h >/dev/null
token=$("$vault" token create -orphan -period=8760h -policy={PKI} -field=token)
cp -p ../provisioner/admin.token ../provisioner/vault.token
printf '%s\n' "$token" > ../provisioner/vault.token
rm bundle.pem
"#,
        address = quoted(site.args.vault.as_deref().unwrap_or_default()),
        names = quoted(&site.args.names.join(",")),
    )
}

/// Says which file goes where, and what to do next.
pub(super) fn report(site: &NetworkPlan<'_>, files: &NewFiles) -> String {
    let has = |prefix: &str| files.names().any(|name| name.starts_with(prefix));
    let (args, folder) = (site.args, site.broker_folder());
    let kind = if site.uses_tokens { "tokens" } else { "certificates" };
    let broker = match site.brokers.len() {
        _ if site.joins && has("broker/image.public") => {
            format!("copy image.public to {folder} of each broker, and add the lines of additions.conf")
        }
        _ if site.joins => {
            "add the lines of additions.conf to each broker, which also needs JetStream".to_owned()
        }
        1 => format!("for the broker, as {folder}"),
        _ => format!("one folder for each broker, as {folder}"),
    };
    let provisioner = format!(
        "for Quartermaster, as {}; rules.yaml decides what servers become",
        site.provisioner_folder()
    );
    let client = match names(site) {
        _ if site.uses_tokens => "for you: choria ping --config client/client.conf".to_owned(),
        [_, admin] => {
            format!("for you: MCOLLECTIVE_CERTNAME={admin} choria ping --config client/client.conf")
        }
    };
    let mut text = vec![format!("Created the files of a network with {kind} in {}:\n", site.dir.display())];
    let image = match (has("image/provisioning.jwt"), args.admission) {
        (_, true) => "for the image of every server; docs/admission.md says where each file goes",
        (true, false) => {
            "provisioning.jwt is for every server, in /etc/choria; any machine that has it can join under an allowed name"
        }
        (false, false) => "only needed to bind names to machines, see docs/admission.md",
    };
    let folders = [
        ("broker/", broker.as_str()),
        ("provisioner/", &provisioner),
        ("image/", image),
        ("client/", &client),
        ("vault/", "setup.sh moves the CA for servers into Vault"),
        (
            "offline/",
            "the keys of the whole network: move them off this machine; only `init --renew` needs them",
        ),
    ];
    text.extend(
        folders.into_iter().filter(|(name, _)| has(name)).map(|(name, about)| format!("  {name:<14}{about}")),
    );
    text.extend(args.mesh.as_ref().map(|_| {
        format!("  {:<14}the keys of the mesh and the files of its brokers, see docs/mesh.md", "mesh/")
    }));
    if site.brokers.len() > 1 && !site.joins {
        let port = site.brokers.first().map_or(0, |(_, port)| port.saturating_add(PEER_PORT_OFFSET));
        text.push(format!("\nBrokers reach each other on port {port} without a login or TLS. Close it to all other machines."));
    }
    if args.ca.is_some() && !has("vault/") {
        text.push("\nKeep the key of your CA offline. provisioner/signer.key is only a copy of it if it allows no CA below it.".to_owned());
    }
    if !has("provisioner/ca.pem") {
        text.push("\nWithout --broker-ca, the certificates of the brokers are not verified.".to_owned());
    }
    text.push("\nNext:".to_owned());
    let mut next = |command: &str| text.push(format!("  {command}"));
    if std::env::current_dir().is_ok_and(|here| here != site.dir) {
        next(&format!("cd {}", quoted(&site.dir.to_string_lossy())));
    }
    if has("vault/") {
        next("vault/setup.sh");
    }
    if !site.joins {
        for broker in site.brokers.iter().filter(|_| site.dir.join("broker") != std::path::Path::new(&folder))
        {
            next(&format!(
                "scp -rp {} {}",
                quoted(&site.folder_of(broker)),
                quoted(&format!("{}:{folder}", broker.0))
            ));
        }
        next(&format!("choria broker run --config {} &", quoted(&format!("{folder}/broker.conf"))));
    }
    if args.service {
        next(&format!("install -m 0640 -o root -g {SERVICE_GROUP} provisioner/* {SERVICE_FOLDER}/"));
        next("systemctl enable --now quartermaster");
    } else {
        next("quartermaster run &");
    }
    if args.admission {
        next(&format!(
            "quartermaster invite {} > invitation.json",
            quoted(args.names.first().map_or("", String::as_str))
        ));
    } else if has("image/provisioning.jwt") {
        next("scp image/provisioning.jwt SERVER:/etc/choria/ && ssh SERVER systemctl restart choria-server");
    }
    next("quartermaster hosts");
    lines(text)
}
