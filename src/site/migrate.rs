//! Adopts a directory that an earlier release of `init` wrote, before sites had a description (site.yaml).
//!
//! The description and the shared secrets are worked out from the configuration files, so that description
//! counts as the one that was applied last. Then the texts that `init` must have written are reconstructed,
//! so that later merges can tell what the operator has edited. They go into the site's history, with every
//! list of brokers that servers may still use.

use std::path::{Path, PathBuf};

use quartermaster_actors::broker::ServerAddress;
use quartermaster_proto::choria::certificate::CertificateFacts;
use quartermaster_proto::choria::token::parse_provisioning;
use serde_json::Value;
use zeroize::Zeroizing;

use super::credentials::PROVISIONING_JWT_FILE;
use super::description::{host_and_port, parse_address, parse_host};
use super::files::{digest, unusable};
use super::git::{PASSWORD_FILE, TOKEN_FILE, is_clone};
use super::install::key_directory;
use super::layout::{BROKER_DATA, SERVICE_FOLDER};
use super::merge::{settings, yaml};
use super::operators::RULES;
use super::state::SecretText;
use super::{Description, Files, Shared, Site, SiteError, callers, keys, texts};
use crate::config::PROVISIONER_YAML;

const CHORIA_CFG: &str = "provisioner/choria.cfg";
/// The digests of the files in `image/` that `init` wrote before sites had descriptions.
const OLD_IMAGE_DIGESTS: [&str; 3] = [
    "99ece6bd65ced83a469eae7e578f7587fb92e26865806e6a7939c69ab7404978",
    "ae980abf5a52c6fa6ac7ae2b1de146dede910919460c2c9f7527238bf92b2e43",
    "1bdacb24a7346f17974daf23a66aa6f36c04f0d71ac5b746d0a7b3ffbe99f1b8",
];
/// The same for vault/setup.sh, without its lines with the site's address and names.
const OLD_VAULT_SETUP_DIGEST: &str = "89b490c09644277e34e08c3ba3e5130493f95d28df2f6850773f166938b45e34";

fn string_at<'a>(values: &'a Value, pointer: &str) -> Option<&'a str> {
    values.pointer(pointer)?.as_str()
}

/// The instances use the secrets in provisioner.yaml or in the files that it names, so all other files follow an edit there.
pub(super) fn follow_edited_secrets(site: &mut Site) -> Result<(), SiteError> {
    let configuration = site.files.get(PROVISIONER_YAML)?.unwrap_or_default();
    let values = yaml::values(&configuration).unwrap_or_default();

    let in_use = |key: &str, name: &str| -> Result<Option<Zeroizing<String>>, SiteError> {
        if !string_at(&values, &format!("{key}_file")).is_some_and(|path| site.is_own_file(path, name)) {
            return Ok(string_at(&values, key).map(|value| value.to_owned().into()));
        }

        let name = format!("provisioner/{name}");
        let Some(text) = site.files.get(&name)? else { return Ok(None) };
        if text.trim().is_empty() || text.trim().contains(char::is_control) {
            let why = format!(
                "it must contain one line; restore it, or remove it and run `quartermaster site apply --missing {name}`"
            );
            return Err(unusable(&site.files.path(&name), why));
        }
        Ok(Some(text.trim().to_owned().into()))
    };
    let edited = [in_use("/token", TOKEN_FILE)?, in_use("/broker_provisioning_password", PASSWORD_FILE)?];

    for (secret, edited) in [&mut site.shared.token, &mut site.shared.password].into_iter().zip(edited) {
        if let Some(edited) = edited {
            *secret = edited;
        }
    }
    Ok(())
}

/// Fills the description, the shared values and the history of `site` from its files.
pub(super) fn adopt(site: &mut Site) -> Result<(), SiteError> {
    check_folder(site)?;
    let configuration = yaml::values(&site.files.read(PROVISIONER_YAML)?).map_err(|error| {
        unusable(Path::new(PROVISIONER_YAML), format!("line {}: {error}", error.place.line))
    })?;
    let choria_cfg = site.files.read(CHORIA_CFG)?;

    site.description = describe(&site.files, &configuration, &choria_cfg)?;
    site.shared = shared_values(site, &configuration)?;
    follow_edited_secrets(site)?;

    let original_dir = original_folder(site, &choria_cfg)?;
    let default_install_dir = site.description.provisioner_install_dir(&original_dir);
    let install_dir = key_directory(&choria_cfg).map(|folder| folder.display().to_string());
    site.description.provisioner_folder =
        install_dir.filter(|install_dir| *install_dir != default_install_dir);

    adopt_brokers(site, &original_dir)?;
    adopt_image(site)?;

    let sets_status_file =
        site.files.get(RULES)?.is_some_and(|rules| rules.contains("plugin.choria.status_file_path"));
    if !sets_status_file {
        let note = "To use quartermaster-rescue and fact filters, add these settings to `all.configuration` in rules.yaml:
  plugin.choria.status_file_path: /var/log/choria-status.json
  plugin.yaml: /etc/choria/facts.json:/etc/choria/evidence.json";
        site.notes.push(note.to_owned());
    }

    // The files already match this description, so it counts as the one that was applied last.
    site.applied_description = site.description.clone();
    reconstruct_generated(site, original_dir)?;
    site.notes.push(
        "site.yaml was derived from the existing files in this directory. Check that its \
         `instances` lists the machines that run Quartermaster."
            .to_owned(),
    );
    Ok(())
}

fn check_folder(site: &Site) -> Result<(), SiteError> {
    if !site.files.has(PROVISIONER_YAML) {
        let why = format!(
            "it has no {PROVISIONER_YAML}. Pass the site directory that `init` created with --dir. If you have \
             moved the provisioner's files, copy them back"
        );
        return Err(unusable(&site.dir, why));
    }

    if is_clone(&site.dir) {
        let why = "it has site.yaml, but neither the hidden directory .site nor the keys. If it is a git clone, push \
             your change, and run this command in the site directory that `init` created";
        return Err(unusable(&site.dir, why));
    }

    // Only a site with a description has this file. Adopting it would give all operators new keys.
    if site.files.has("provisioner/operators.json") {
        return Err(unusable(
            &site.dir,
            "its hidden directory .site is missing; copy .site from the original site directory, or restore it \
             from a backup",
        ));
    }
    Ok(())
}

/// Works out the description from the values of provisioner.yaml and the text of choria.cfg.
fn describe(files: &Files, configuration: &Value, choria_cfg: &str) -> Result<Description, SiteError> {
    let root = files.get("provisioner/ca.pem")?.and_then(|pem| CertificateFacts::first(&pem)?.common_name);
    // `broker/` may have been moved to its machine, but the name of the root still shows who made the CA.
    let has_own_brokers = files.path("broker").is_dir() || root.as_deref() == Some(keys::ROOT_NAME);

    let mut description = Description {
        certificates: settings::value(choria_cfg, "plugin.security.provider") != Some("choria"),
        joined: files.has("broker/additions.conf") || !has_own_brokers,
        vault: string_at(configuration, "/certificates/vault/address").map(str::to_owned),
        admission: configuration.get("admission").is_some_and(Value::is_object),
        service: key_directory(choria_cfg) == Some(Path::new(SERVICE_FOLDER)),
        ..Description::default()
    };
    if let Some(listen) = string_at(configuration, "/listen").and_then(|text| text.parse().ok()) {
        description.listen = listen;
    }

    let brokers = settings::value(choria_cfg, "plugin.choria.middleware_hosts").unwrap_or_default();
    let parsed = description.set("brokers", brokers);
    if parsed.is_err() || description.brokers.is_empty() {
        return Err(unusable(
            Path::new(CHORIA_CFG),
            "it has no valid broker addresses; list the brokers in \
             `plugin.choria.middleware_hosts`",
        ));
    }

    let rules = yaml::values(&files.get(RULES)?.unwrap_or_default()).unwrap_or_default();
    let names = name_patterns(configuration, &rules);
    let parsed = description.set("names", &names.join(","));
    if names.is_empty() || parsed.is_err() {
        // Rules that have no such list stay as they are, whatever the description says.
        description.names = vec!["*".to_owned()];
    }
    Ok(description)
}

/// The names that servers may have: those for certificates, or else those of the last rule that has any.
fn name_patterns<'a>(configuration: &'a Value, rules: &'a Value) -> Vec<&'a str> {
    let of_last_rule = || rules.get("rules")?.as_array()?.iter().rev().find_map(|rule| rule.get("names"));
    match configuration.pointer("/certificates/names").or_else(of_last_rule) {
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Parses an Ed25519 public key in hexadecimal.
fn public_key(digits: &str) -> Option<[u8; 32]> {
    hex::decode(digits).ok()?.try_into().ok()
}

fn shared_values(site: &Site, configuration: &Value) -> Result<Shared, SiteError> {
    let mut shared = Shared {
        trusted: site.files.get("provisioner/ca.pem")?.map(|pem| pem.to_string()),
        // If `init` had signed provisioning.jwt, it would have left that file or its public key here.
        has_foreign_provisioning_jwt: site.description.joined
            && !site.files.has(PROVISIONING_JWT_FILE)
            && !site.files.has("broker/image.public"),
        ..Shared::default()
    };

    if site.description.uses_tokens() {
        let client = site.files.get("client/client.conf")?.unwrap_or_default();
        let keys = [
            settings::value(&client, "plugin.security.issuer.choria.public"),
            string_at(configuration, "/jwt_verify_cert"),
        ];
        let issuer = keys.into_iter().flatten().find_map(public_key);
        let issuer = issuer.ok_or_else(|| {
            unusable(
                Path::new(PROVISIONER_YAML),
                "the issuer's public key was not found; set `jwt_verify_cert` \
                 to that key in hexadecimal, not to a file name",
            )
        })?;

        shared.issuer = Some(issuer);
        shared.provisioning_jwt_key = hex::encode(issuer);
    } else {
        shared.provisioning_jwt_key = site.files.read("provisioner/image.public")?.to_string();
    }
    Ok(shared)
}

/// The directory in which `init` ran, as the paths of the credentials tell. It differs if the site has been moved.
fn original_folder(site: &Site, choria_cfg: &str) -> Result<PathBuf, SiteError> {
    let client = site.files.get("client/client.conf")?.unwrap_or_default();

    let mut candidates: Vec<&Path> = Vec::new();
    for (text, name) in [(choria_cfg, "provisioner"), (client.as_str(), "client")] {
        if let Some(folder) = key_directory(text)
            && folder.ends_with(name)
        {
            candidates.extend(folder.parent());
        }
    }

    // If either configuration points to the present directory, the site counts as not moved.
    match candidates.first() {
        Some(first) if !candidates.contains(&site.dir.as_path()) => Ok(first.to_path_buf()),
        _ => Ok(site.dir.clone()),
    }
}

fn adopt_brokers(site: &mut Site, original_dir: &Path) -> Result<(), SiteError> {
    let brokers = site.description.brokers.clone();
    site.history.broker_lists.insert(brokers.iter().map(host_and_port).collect());

    // The first broker is adopted last, so its settings go into the description. Where the other brokers differ, that
    // counts as an edit.
    for broker in brokers.iter().rev() {
        adopt_broker(site, original_dir, broker)?;
        adopt_former_names(site, broker)?;
    }

    if let Some(folder) = &site.description.broker_data
        && folder.starts_with("/etc/")
    {
        site.notes.push(format!(
            "JetStream's data stays in {folder}. To move it, run `quartermaster site set broker_data={BROKER_DATA}`."
        ));
    }
    Ok(())
}

/// Takes the directories, the system password and the broker's name in its cluster from its configuration.
fn adopt_broker(site: &mut Site, original_dir: &Path, broker: &ServerAddress) -> Result<(), SiteError> {
    let Site { description, files, history, shared, .. } = site;

    let folder = description.broker_subdirectory(broker);
    let name = format!("{folder}/{}", if description.joined { "additions.conf" } else { "broker.conf" });
    if !description.joined && !files.has(&name) {
        return Err(unusable(
            Path::new(&name),
            format!("it does not exist; copy it back from {}", broker.host()),
        ));
    }
    let text = files.get(&name)?.unwrap_or_default();
    let network = |key: &str| settings::value(&text, &format!("plugin.choria.network.{key}"));

    // The description only names directories that differ from the default, which applies while the key is unset.
    description.broker_folder = None;
    let default_install_dir = description.broker_install_dir(original_dir, broker);
    let install_dir =
        key_directory(&text).or_else(|| Path::new(network("provisioning.signer_cert")?).parent());
    let install_dir = install_dir
        .filter(|install_dir| install_dir.is_absolute())
        .map(|install_dir| install_dir.display().to_string());
    description.broker_folder = install_dir.filter(|install_dir| *install_dir != default_install_dir);

    description.broker_data = None;
    let default_store = description.broker_store(original_dir, broker, 0);
    let store = network("stream.store").filter(|store| store.starts_with('/')).map(str::to_owned);
    description.broker_data = store.filter(|store| *store != default_store);

    if let Some(password) = network("system.password") {
        shared.system_password = Zeroizing::new(password.to_owned());
    }
    if let Some(identity) = settings::value(&text, "identity") {
        history.members.insert(host_and_port(broker), identity.to_owned());
    }
    Ok(())
}

/// Records the other names in a broker's certificate as former names, so that a new certificate keeps them.
fn adopt_former_names(site: &mut Site, broker: &ServerAddress) -> Result<(), SiteError> {
    let folder = site.description.broker_subdirectory(broker);
    let Some(pem) = site.files.get(&format!("{folder}/broker.pem"))? else { return Ok(()) };
    let Some(certificate) = CertificateFacts::first(&pem) else { return Ok(()) };

    for name in certificate.names {
        if let Ok(name) = parse_host(&name)
            && let Ok(former) = parse_address(&format!("{name}:{}", broker.port()))
            && !site.description.brokers.contains(&former)
        {
            site.description.former_brokers.insert(former, broker.clone());
        }
    }
    Ok(())
}

/// Takes the SRV domain (`chsrv`) and the brokers that servers know (`chu`) from provisioning.jwt.
fn adopt_image(site: &mut Site) -> Result<(), SiteError> {
    let token = site.files.get(PROVISIONING_JWT_FILE)?.unwrap_or_default();
    let Ok(claims) = parse_provisioning(token.trim()) else { return Ok(()) };

    site.description.srv_domain = parse_host(&claims.srv_domain).ok();
    let brokers = claims.brokers.split(',').filter_map(|url| parse_address(url).ok());
    site.history.broker_lists.insert(brokers.map(|broker| host_and_port(&broker)).collect());
    Ok(())
}

/// Records what the earlier `init` wrote for this description. Whatever differs from that is an edit.
fn reconstruct_generated(site: &mut Site, original_dir: PathBuf) -> Result<(), SiteError> {
    // The files contain the path of the directory in which they were written.
    let dir = std::mem::replace(&mut site.dir, original_dir);
    let generated = texts::generate(site);
    site.dir = dir;

    for file in generated? {
        let found = site.files.get(&file.name)?.unwrap_or_default();
        let mut text = file.text;

        // Today's texts are the starting point. These are the ways in which the earlier ones differ.
        match file.name.rsplit('/').next().unwrap_or_default() {
            // The earlier `init` did not write these files.
            "choria" | "choria.conf" | "install.sh" => continue,
            name if name.starts_with("quartermaster-rescue") => continue,
            "client.conf" if settings::value(&found, "loglevel").is_none() => {
                text = text.replace("loglevel = warn\n", "").into();
            }
            "provisioner.yaml" => {
                let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("  read_token_file:"));
                text =
                    lines.collect::<String>().replace(", put_back: true, put_back_within: 90s}", "}").into();
            }
            "rules.yaml" => text = text.replace(&callers::facts_line(&site.description), "").into(),
            "broker.conf" => {
                for key in ["plugin.choria.network.tls_timeout", "plugin.choria.network.auth_timeout"] {
                    if settings::value(&found, key) == Some("30s") {
                        text = text.replace(&format!("{key} = 30\n"), &format!("{key} = 30s\n")).into();
                    }
                }
            }
            "setup.sh" if is_unedited_old_vault_setup(&found) => text = found,
            "setup.sh" if found.contains("sys/auth/token/tune") => {
                let note = "Warning: your edited vault/setup.sh raises the maximum TTL of all tokens in Vault. \
                     Delete its line with `sys/auth/token/tune`, and see the upgrade steps of 0.3.0 in CHANGELOG.md.";
                site.notes.push(note.to_owned());
            }
            // An unedited script of that release is its own base, so the next merge replaces it with today's.
            _ if OLD_IMAGE_DIGESTS.contains(&digest(found.as_bytes()).as_str()) => text = found,
            _ => {}
        }
        site.history.generated.insert(file.name, SecretText(text));
    }
    Ok(())
}

fn is_unedited_old_vault_setup(script: &str) -> bool {
    let is_common = |line: &&str| !line.contains("VAULT_ADDR=") && !line.contains("allowed_domains=");
    digest(script.lines().filter(is_common).collect::<String>().as_bytes()) == OLD_VAULT_SETUP_DIGEST
}
