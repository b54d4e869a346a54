//! The configurations and scripts that are generated from a site's description.
//!
//! They are generated anew for every change, without regard to the operator's edits, which `update` merges in
//! afterwards. The credentials that they refer to are made in `credentials`.

use quartermaster_actors::broker::ServerAddress;
use quartermaster_common::quote::quoted;
use quartermaster_proto::choria::network::BrokerFile;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::comments::{BEFORE_0_6, CURRENT, Comments};
use super::git::{PASSWORD_FILE, PREVIOUS_TOKEN_FILE, TOKEN_FILE};
use super::layout::{SERVICE_STATE, SiteOperator};
use super::merge::join;
use super::merge::yaml::{self, flow_style};
use super::networks::{self, DEFAULT_NETWORK};
use super::operators::RULES;
use super::{Site, SiteError, callers, rotation};
use crate::config::PROVISIONER_YAML;

/// The mount of the PKI in Vault.
pub(super) const PKI: &str = "choria-pki";
/// Where the probes of the Helm chart expect the web page.
const POD_ADDRESS: &str = "0.0.0.0:8322";

const SECRET_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;
const PROGRAM_MODE: u32 = 0o755;

/// Name, text and mode of the scripts and units for the image of servers.
const IMAGE: &[(&str, &str, u32)] = &[
    ("install.sh", include_str!("init/image/install.sh"), PROGRAM_MODE),
    ("quartermaster-evidence", include_str!("init/image/quartermaster-evidence"), PROGRAM_MODE),
    ("quartermaster-evidence.path", include_str!("init/image/quartermaster-evidence.path"), PUBLIC_MODE),
    (
        "quartermaster-evidence.service",
        include_str!("init/image/quartermaster-evidence.service"),
        PUBLIC_MODE,
    ),
    ("quartermaster-rescue", include_str!("init/image/quartermaster-rescue"), PROGRAM_MODE),
    ("quartermaster-rescue.service", include_str!("init/image/quartermaster-rescue.service"), PUBLIC_MODE),
    ("quartermaster-rescue.timer", include_str!("init/image/quartermaster-rescue.timer"), PUBLIC_MODE),
];

const CONTROL: &str = "choria_cfg: client.conf\ncontrol: {operator_key: control.key}\n";

pub(super) struct GeneratedFile {
    pub name: String,
    pub text: Zeroizing<String>,
    pub mode: u32,
}

/// Generates the files of the provisioner, the operators, the brokers, Vault and the image of servers.
pub(super) fn generate(site: &Site) -> Result<Vec<GeneratedFile>, SiteError> {
    let Site { description, shared, history, .. } = site;
    let mut files = Vec::new();
    let mut add = |folder: &str, name: &str, text: String, mode| {
        files.push(GeneratedFile { name: format!("{folder}/{name}"), text: text.into(), mode });
    };
    let mut folders_with_ca_pem = vec!["provisioner".to_owned()];

    add("provisioner", "provisioner.yaml", provisioner_yaml(site)?, SECRET_MODE);
    if site.has_secret_files() {
        for (_, name, secret) in secrets(site)? {
            add("provisioner", name, format!("{}\n", *secret), SECRET_MODE);
        }
    }
    add("provisioner", "choria.cfg", provisioner_cfg(site), PUBLIC_MODE);
    add("provisioner", "rules.yaml", rules_yaml(site), SECRET_MODE);
    if description.certificates {
        add("provisioner", "image.public", shared.provisioning_jwt_key.clone(), PUBLIC_MODE);
    }
    // The files for operators' commands are useless until the fleet connection may receive such commands.
    if history.serves_operators {
        add("provisioner", "operators.json", operators_json(site), SECRET_MODE);
    }

    for operator in description.operators() {
        for network in description.network_names() {
            let [config, script] = networks::client_files(network);
            add(&operator.folder, &config, client_conf(site, &operator, network), PUBLIC_MODE);
            add(&operator.folder, &script, client_script(site, &operator, &config), PROGRAM_MODE);
        }
        add(&operator.folder, "choria.conf", client_project(site, &operator), PUBLIC_MODE);
        if history.serves_operators
            && let Some(key) = history.control_keys.get(&operator.name)
        {
            add(
                &operator.folder,
                "control.yaml",
                format!("{}\n{CONTROL}", comments(site).control),
                PUBLIC_MODE,
            );
            add(&operator.folder, "control.key", key.0.to_string(), SECRET_MODE);
        }
        folders_with_ca_pem.push(operator.folder);
    }

    for address in description.own_brokers() {
        let folder = description.broker_subdirectory(address);
        add(&folder, "broker.conf", broker_conf(site, address), SECRET_MODE);
        if description.certificates {
            if description.network_of(address) == DEFAULT_NETWORK {
                add(&folder, "image.public", shared.provisioning_jwt_key.clone(), PUBLIC_MODE);
            }
            folders_with_ca_pem.push(folder);
        }
    }
    // The brokers of a network that existed before `init` only get additional settings. If its
    // provisioning.jwt existed too (`has_foreign_provisioning_jwt`), they know its key already.
    if description.joined {
        let needs_key = description.certificates && !shared.has_foreign_provisioning_jwt;
        add("broker", "additions.conf", broker_additions(site, needs_key), SECRET_MODE);
        if needs_key {
            add("broker", "image.public", shared.provisioning_jwt_key.clone(), PUBLIC_MODE);
        }
    }

    if let Some(roots) = &shared.trusted {
        for folder in folders_with_ca_pem {
            add(&folder, "ca.pem", roots.clone(), PUBLIC_MODE);
        }
    }
    if description.vault.is_some() {
        add("vault", "setup.sh", vault_setup(site), PROGRAM_MODE);
    }
    for (name, text, mode) in IMAGE {
        add("image", name, (*text).to_owned(), *mode);
    }
    Ok(files)
}

/// Whether the directory was created with 0.6.0 or later. Only then does its generated policy refer to
/// `fleet.admins`, which comes from operators.json.
fn policy_refers_to_fleet_admins(site: &Site) -> bool {
    let earlier = site.history.generated.get(RULES);
    earlier.map_or(site.history.serves_operators, |earlier| earlier.0.contains(callers::ALL_ADMINS))
}

fn comments(site: &Site) -> &'static Comments {
    if policy_refers_to_fleet_admins(site) { &CURRENT } else { &BEFORE_0_6 }
}

/// A secret of provisioner.yaml: its key, the name of its file, and its value.
type ConfigSecret = (&'static str, &'static str, Zeroizing<String>);

fn secrets(site: &Site) -> Result<Vec<ConfigSecret>, SiteError> {
    let mut secrets = vec![("token", TOKEN_FILE, site.shared.token.clone())];
    secrets
        .extend(rotation::previous_token(site)?.map(|token| ("previous_token", PREVIOUS_TOKEN_FILE, token)));
    secrets.push(("broker_provisioning_password", PASSWORD_FILE, site.shared.password.clone()));
    Ok(secrets)
}

fn provisioner_yaml(site: &Site) -> Result<String, SiteError> {
    let Site { description, shared, .. } = site;
    let folder = description.provisioner_install_dir(&site.dir);
    let path = |name: &str| json!(format!("{folder}/{name}"));

    let remark =
        if site.has_secret_files() { "Keep secrets in other files" } else { "This file contains secrets" };
    let mut text = vec![
        format!("# `quartermaster check --print-default` explains every key. {remark}."),
        "strict: true\nchoria_cfg: choria.cfg\nrules: rules.yaml".to_owned(),
    ];
    if site.history.serves_operators {
        text.push("operators: operators.json".to_owned());
    }

    text.push(String::new());
    for (key, file, secret) in secrets(site)? {
        if file == PASSWORD_FILE && rotation::has_rotated_token(site)? {
            text.push("jwt_verify_token: true".to_owned());
        }
        text.push(if site.has_secret_files() {
            format!("{key}_file: {file}")
        } else {
            format!("{key}: {}", json!(*secret))
        });
    }
    text.push(String::new());

    if let Some(issuer) = shared.issuer {
        text.extend([
            format!("features: {{jwt: true, ed25519: true}}\njwt_verify_cert: \"{}\"", hex::encode(issuer)),
            format!("jwt_signing_key: {}\njwt_signing_token: {}", path("signer.seed"), path("signer.jwt")),
            "server_jwt_validity: 90d\n".to_owned(),
            format!("fleet:\n  token_file: {}\n  seed_file: {}", path("fleet.jwt"), path("fleet.seed")),
            "  collectives: [choria]".to_owned(),
        ]);
    } else {
        let signer = match &description.vault {
            Some(address) => format!(
                "vault: {{address: {}, path: {PKI}/sign/server, token_file: vault.token}}",
                json!(address)
            ),
            None => "ca: {certificate: signer.pem, key: signer.key}".to_owned(),
        };
        text.extend([
            format!("features: {{jwt: true}}\njwt_verify_cert: {}", path("image.public")),
            format!("certificates:\n  names: {}\n  validity: 90d\n  {signer}\n", json!(description.names)),
            "fleet:\n  collectives: [mcollective]".to_owned(),
        ]);
    }

    text.extend(networks::fleet_lines(site));

    let rollback = if was_generated_with(site, "/renewal/put_back") { ", put_back: true" } else { "" };
    let deadline =
        if was_generated_with(site, "/renewal/put_back_within") { ", put_back_within: 90s" } else { "" };
    text.push(format!("renewal: {{enabled: true{rollback}{deadline}}}\nduplicates: wait\n"));
    if description.cluster {
        text.push("cluster: {mode: shared, connection: fleet}\n".to_owned());
    }
    if description.admission {
        text.push("admission: {new: invited, machine_keys: required}\n".to_owned());
    }

    let listen = if description.kubernetes { POD_ADDRESS.to_owned() } else { description.listen.to_string() };
    text.push(format!("listen: \"{listen}\"\nweb:\n  admin_token_file: {}", path("admin.token")));
    if has_read_token(site) {
        text.push(format!("  read_token_file: {}", path("read.token")));
    }

    let state_and_log = if description.kubernetes {
        format!("state_dir: {SERVICE_STATE}\nlogfile: stdout")
    } else if description.service {
        "logfile: /var/log/quartermaster/quartermaster.log".to_owned()
    } else {
        format!("state_dir: {}\nlogfile: stderr", path("state"))
    };
    text.push(state_and_log);
    Ok(join(text))
}

/// Whether provisioner.yaml is new, or was last generated with this key, a JSON pointer. Only `init` turns renewal
/// rollback and its deadline on: they change who can get credentials and how long steps may take, so the operator of an
/// older site has to decide.
fn was_generated_with(site: &Site, key: &str) -> bool {
    let Some(earlier) = site.history.generated.get(PROVISIONER_YAML) else { return true };
    yaml::values(&earlier.0).is_ok_and(|values| values.pointer(key).is_some())
}

/// Only `init` adds a read token, because an older site may have one of its own.
pub(super) fn has_read_token(site: &Site) -> bool {
    was_generated_with(site, "/web/read_token_file")
}

/// operators.json, from which instances know the role and the control key of each operator.
fn operators_json(site: &Site) -> String {
    let mut list = Map::new();
    for SiteOperator { name, role, .. } in site.description.operators() {
        if let Some(key) = site.history.control_keys.get(&name) {
            list.insert(name, json!({"role": role, "key": *key.0}));
        }
    }
    format!("{:#}\n", Value::from(list))
}

const fn security_provider(site: &Site) -> &'static str {
    if site.description.uses_tokens() { "choria" } else { "file" }
}

/// The settings that name the files `STEM.*` in `folder`.
fn credential_settings(site: &Site, folder: &str, stem: &str) -> Vec<String> {
    let provider = security_provider(site);
    let endings = if site.description.uses_tokens() {
        [("token_file", "jwt"), ("seed_file", "seed")]
    } else {
        [("certificate", "pem"), ("key", "key")]
    };

    let mut text = endings
        .map(|(key, ending)| format!("plugin.security.{provider}.{key} = {folder}/{stem}.{ending}"))
        .to_vec();
    if site.shared.trusted.is_some() {
        text.push(format!("plugin.security.{provider}.ca = {folder}/ca.pem"));
    }
    text
}

/// The settings with which a Choria client finds a network's brokers and logs in, as `name` if that is given.
fn client_settings(site: &Site, network: &str, name: Option<&str>, folder: &str, stem: &str) -> Vec<String> {
    let mut text = Vec::new();
    if let Some(name) = name {
        text.push(format!("identity = {}", site.description.caller(name)));
    }

    text.extend([
        format!("plugin.choria.middleware_hosts = {}", site.description.urls(network)),
        "plugin.choria.use_srv = false".to_owned(),
        format!("plugin.security.provider = {}", security_provider(site)),
    ]);
    text.extend(credential_settings(site, folder, stem));
    text
}

/// choria.cfg, the client configuration of the instances.
fn provisioner_cfg(site: &Site) -> String {
    // The instances of a cluster share this file, and are named after their machines.
    let name = if site.description.cluster { None } else { Some("quartermaster") };
    let folder = site.description.provisioner_install_dir(&site.dir);
    join(client_settings(site, DEFAULT_NETWORK, name, &folder, "provisioner"))
}

/// The client configuration of an operator for one network.
fn client_conf(site: &Site, operator: &SiteOperator, network: &str) -> String {
    let folder = site.dir.join(&operator.folder).display().to_string();
    let mut text = client_settings(site, network, Some(&operator.name), &folder, operator.file_stem());

    if let Some(issuer) = site.shared.issuer {
        text.push("plugin.security.issuer.names = choria".to_owned());
        text.push(format!("plugin.security.issuer.choria.public = {}", hex::encode(issuer)));
    }
    text.push("loglevel = warn".to_owned());
    join(text)
}

/// Choria has no paths that are relative to a configuration, but it reads choria.conf in the working
/// directory.
fn client_project(site: &Site, operator: &SiteOperator) -> String {
    format!(
        "{}\n{}",
        comments(site).client_project,
        join(credential_settings(site, ".", operator.file_stem()))
    )
}

fn client_script(site: &Site, operator: &SiteOperator, client_conf: &str) -> String {
    format!(
        r#"#!/bin/sh
{comment}
set -e
export MCOLLECTIVE_CERTNAME={}

if ! command -v choria >/dev/null; then
  echo "This script needs the program choria, which is not in the PATH." >&2
  exit 1
elif ! help=$(choria --help "$@" 2>&1 </dev/null); then
  printf '%s\n' "$help" >&2
  exit 1
elif [ "${{help#*--config=}}" != "$help" ]; then
  option=--config
elif [ "$1" = broker ]; then
  option=--choria-config
else
  # Commands such as `jwt view` need no login, and refuse one.
  exec choria "$@"
fi

folder=$(dirname "$0")
cd "$folder"

collective='' previous=''
for word in "$@"; do
  case $previous in -T | --target) collective=$word ;; esac
  case $word in -T?*) collective=${{word#-T}} ;; --target=*) collective=${{word#*=}} ;; esac
  previous=$word
done
if [ -z "$collective" ] || grep -q '^ *collectives *=' {client_conf}; then
  exec choria "$@" "$option" {client_conf}
fi

# Choria only addresses the collectives in its configuration, while the rules can create any.
config=$(mktemp -d)
trap 'rm -r "$config"' EXIT
trap 'exit 1' HUP INT TERM
ln -s "$PWD/plugin.d" "$config"
printf '\ncollectives = %s\n' "$collective" | cat {client_conf} - >"$config/client.conf"
choria "$@" "$option" "$config/client.conf"
"#,
        site.description.caller(&operator.name),
        comment = comments(site).client_script,
    )
}

/// rules.yaml, which admits the site's names and lets its operators send requests to the servers.
fn rules_yaml(site: &Site) -> String {
    let comments = comments(site);
    let mut settings = Vec::new();
    if let Some(facts) = &site.shared.facts {
        settings.extend([
            comments.facts.to_owned(),
            format!("plugin.yaml: {}", flow_style(&json!(facts))),
            comments.status_file.to_owned(),
            "plugin.choria.status_file_path: /var/log/choria-status.json".to_owned(),
        ]);
    }
    settings.extend(site.shared.mesh.iter().map(|(key, value)| format!("{key}: {}", json!(value))));

    format!(
        r#"{heading}
all:
  configuration:
    plugin.actionpolicy.enable_default: true
{settings}  action_policies:
    {about_policy}
    default.policy: "{policy}"

{about_order}
rules:
  - names: {names}
"#,
        heading = comments.rules,
        about_policy = comments.default_policy,
        about_order = comments.rule_order,
        settings = join(settings.iter().map(|line| format!("    {line}"))),
        policy = default_policy(site),
        names = json!(site.description.names)
    )
}

/// An existing site directory keeps the form of its policy. Any other text would start a new revision, and the
/// permission to read facts would make every running server outdated.
fn default_policy(site: &Site) -> String {
    if policy_refers_to_fleet_admins(site) {
        let earlier = site.history.generated.get(RULES);
        let refers_to_readers = earlier.is_none_or(|earlier| earlier.0.contains(callers::ALL_READERS));
        return callers::policy_with_references(&site.description, refers_to_readers);
    }

    let earlier = site.history.generated.get(RULES);
    let policy = callers::default_policy(&site.description);
    let facts = callers::facts_line(&site.description);
    if earlier.is_none_or(|earlier| earlier.0.contains(&facts)) { policy } else { policy.replace(&facts, "") }
}

fn broker_conf(site: &Site, address: &ServerAddress) -> String {
    let Site { description, shared, dir, .. } = site;
    let is_local =
        description.hosts_of(address).iter().all(|host| host == "localhost" || host == "127.0.0.1");
    let network = description.network_of(address);
    let further_network = site.history.networks.get(network);
    let peers: Vec<_> =
        description.peers_of(address).iter().map(|peer| (peer.host().to_owned(), peer.port())).collect();

    let file = BrokerFile {
        name: &site.name_in_cluster(address),
        port: address.port(),
        listen: is_local.then_some("127.0.0.1"),
        peers: if peers.len() > 1 { &peers } else { &[] },
        folder: &description.broker_install_dir(dir, address),
        issuer: shared.issuer,
        provisioning_password: (network == DEFAULT_NETWORK).then_some(shared.password.as_str()),
        system_password: further_network.map_or(&shared.system_password, |known| &known.system_password.0),
    };
    file.text_with_store(&description.broker_store(dir, address, site.storage_resets(network)))
}

/// What an existing broker needs. `needs_key`: it doesn't know the key of provisioning.jwt yet.
fn broker_additions(site: &Site, needs_key: bool) -> String {
    let mut text =
        vec![format!("plugin.choria.network.provisioning.client_password = {}", *site.shared.password)];
    if needs_key && let Some(broker) = site.description.brokers.first() {
        let folder = site.description.broker_install_dir(&site.dir, broker);
        text.push(format!("plugin.choria.network.provisioning.signer_cert = {folder}/image.public"));
    }
    join(text)
}

fn vault_setup(site: &Site) -> String {
    format!(
        r#"#!/bin/sh
{heading}
# It only changes the mount and the policy {PKI}. Run it again after a failure, or for a new token.
set -eu
folder=$(dirname "$0")
cd "$folder"
vault=${{VAULT:-vault}}
if ! command -v "$vault" >/dev/null; then
  echo "setup.sh needs the program $vault, which is not in the PATH." >&2
  exit 1
fi

trap '[ $? = 0 ] || echo "setup.sh failed. Correct the cause above, and run it again." >&2' EXIT
export VAULT_ADDR={address}

if [ -e bundle.pem ]; then
  # The description tells the mount of an interrupted run from somebody else's, which Vault refuses to replace.
  checksum=$(cksum < bundle.pem)
  description="Quartermaster ($checksum)"
  mounts=$("$vault" secrets list)
  case $mounts in
    *"$description"*) ;;
    *) "$vault" secrets enable -path={PKI} -description="$description" -max-lease-ttl=8760h pki ;;
  esac
  "$vault" write {PKI}/config/ca pem_bundle=@bundle.pem >/dev/null
  "$vault" write {PKI}/roles/server allowed_domains={names} allow_glob_domains=true allow_bare_domains=true \
    allow_wildcard_certificates=false allow_localhost=false allow_ip_sans=false server_flag=false \
    use_csr_common_name=false use_csr_sans=false max_ttl=8760h >/dev/null
else
  "$vault" read {PKI}/roles/server >/dev/null
fi

{about_tidy}
"$vault" write {PKI}/config/auto-tidy enabled=true tidy_cert_store=true >/dev/null ||
  echo "warning: Vault will keep expired certificates. Run this regularly: $vault write {PKI}/tidy tidy_cert_store=true" >&2

"$vault" policy write {PKI} - <<'POLICY'
path "{PKI}/sign/server" {{ capabilities = ["update"] }}
path "{PKI}/roles/server" {{ capabilities = ["read"] }}
path "auth/token/lookup-self" {{ capabilities = ["read"] }}
path "auth/token/renew-self" {{ capabilities = ["update"] }}
POLICY

# Quartermaster renews the token while it runs. Vault shortens the period to its own limit.
token=$("$vault" token create -orphan -period=768h -policy={PKI} -field=token)
: "${{token:?Vault returned none}}"
# The copy gives the file its owner and mode.
cp -p ../provisioner/admin.token ../provisioner/vault.token.new
printf '%s\n' "$token" > ../provisioner/vault.token.new
mv -f ../provisioner/vault.token.new ../provisioner/vault.token
rm -f bundle.pem
"#,
        heading = comments(site).vault_setup,
        about_tidy = comments(site).vault_tidy,
        address = quoted(site.description.vault.as_deref().unwrap_or_default()),
        names = quoted(&site.description.names.join(",")),
    )
}
