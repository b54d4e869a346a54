//! `init --renew`: new tokens and certificates for the keys in a site directory.
//!
//! The keys stay the same, and only what the given issuer or CA has signed before is signed again. It needs no
//! description (site.yaml), and also works on a part of the directory.
//!
//! The directory is locked meanwhile, and all renewed credentials are written in one commit. So if one of them is
//! refused, none is replaced.

use std::path::Path;
use std::time::Duration;

use quartermaster_common::clock;
use quartermaster_kit::time::{WallClock, rounded};
use quartermaster_proto::choria::authority::{Authority, CertificateUse};
use quartermaster_proto::choria::certificate::{
    CERTIFICATE, CertificateFacts, blocks, chains_to_root, expiry_dates, hosts,
};
use quartermaster_proto::choria::network::{broker_token, renew_client_token};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{VerifyKey, parse_client, parse_server, verify_server};
use rcgen::{KeyPair, SubjectPublicKeyInfo};

use super::credentials::has_signed;
use super::files::{read, read_lossy, unusable};
use super::keys::{self, SIGNER_NAME, certificate_terms, token_terms};
use super::merge::{join, settings};
use super::rotation::has_moved_signer;
use super::state::StoredSite;
use super::verify::require_accepted;
use super::{CredentialKind, Description, Files, FolderArgs, Site, SiteError};
use crate::unix_account::how_to_read;

/// Renews all credentials in the directory, and returns the text for the user.
pub(crate) fn renew(args: &FolderArgs, validity: Duration) -> Result<String, SiteError> {
    let dir = args.absolute_dir()?;
    if let Some(why) = how_to_read(&dir.join("provisioner/choria.cfg")) {
        return Err(unusable(&args.dir, why));
    }

    let mut files = Files::lock(&dir, false)?;
    let description = match StoredSite::read(&files)? {
        Some(stored) => stored.description(&files)?,
        None => guess_description(&files)?,
    };

    let (found, missing): (Vec<_>, Vec<_>) =
        credential_files(&description, &files).into_iter().partition(|name| files.has(name));
    if found.is_empty() {
        return Err(unusable(
            &args.dir,
            "it contains no credentials that `init` created; pass the site directory \
             with --dir",
        ));
    }

    let mut skipped = Vec::new();
    for name in missing {
        let why = how_to_read(&files.path(&name));
        skipped.push(format!(
            "{name}: {}",
            why.as_deref()
                .unwrap_or("the file is missing; copy it back, and run `quartermaster init --renew` again")
        ));
    }

    let mut note = String::new();
    for name in found {
        let file = files.path(&name);
        if file.extension().is_some_and(|ending| ending == "jwt") {
            let renewed = renew_token(&file, &args.load_issuer(&files)?, validity)?;
            files.put_secret(name, renewed);
            continue;
        }

        let (authority, _) = args.load_authority(&files)?;
        // While the root is being replaced, the intermediate CA for servers moves to the other root before
        // `authority` does.
        if name == "provisioner/signer.pem" && has_moved_signer(&files, &authority)? {
            skipped.push(format!(
                "{name}: a CA rotation is in progress, and the other root CA has signed this \
                 certificate; renew it once the rotation reaches the phase `switch`"
            ));
            continue;
        }

        let ca_time_left =
            Duration::from_secs(authority.expires().saturating_sub(clock::now().seconds()).unsigned_abs());
        if ca_time_left < validity {
            note =
                format!(", but the certificates expire together with their CA in {}", rounded(ca_time_left));
        }

        match renew_certificate(&file, &authority, validity)? {
            Some(renewed) => {
                let roots = files.get("provisioner/ca.pem")?.unwrap_or_else(|| authority.anchor().into());
                require_accepted(&name, &renewed, &roots)?;
                files.put_public(name, renewed);
            }
            None => skipped.push(format!(
                "{name}: this is the certificate of your own CA, which expires in {}",
                rounded(ca_time_left)
            )),
        }
    }

    if description.vault.is_some() {
        skipped.push("the CA and the token in Vault".to_owned());
    }
    if description.joined {
        skipped.push("the brokers' credentials, which `init` did not create".to_owned());
    }

    let report = report(&files, validity, &note, &skipped);
    // This counts the change, so that `site install` can refuse an older copy of the files.
    super::changes::record(&mut files, &[])?;
    files.commit(&report)?;
    Ok(report)
}

/// Lists the staged files and what was skipped. `note` continues the heading.
fn report(files: &Files, validity: Duration, note: &str, skipped: &[String]) -> String {
    let mut report = vec![format!("Renewed for {}{note}:", rounded(validity))];
    report.extend(files.staged_names().map(|name| format!("  {name}")));
    if !skipped.is_empty() {
        report.push(format!("\nNot renewed:\n  {}", skipped.join("\n  ")));
    }

    report.push("\nCopy the renewed files to where they are used; `quartermaster site install` does that for a service.".to_owned());
    report.push("Quartermaster reloads them automatically. Restart the brokers one at a time.".to_owned());
    join(report)
}

/// Guesses from the files of a directory without a description which credentials it should have.
fn guess_description(files: &Files) -> Result<Description, SiteError> {
    let uses_vault = files.has("vault/setup.sh") || files.has("provisioner/vault.token");
    let mut description = Description {
        certificates: ["provisioner/provisioner.pem", "client/admin.pem", "broker/ca.pem"]
            .iter()
            .any(|name| files.has(name)),
        joined: files.has("broker/additions.conf"),
        // Vault's address doesn't matter here.
        vault: uses_vault.then(String::new),
        ..Description::default()
    };

    let choria_cfg = files
        .get("provisioner/choria.cfg")?
        .or(files.get("client/client.conf").ok().flatten())
        .unwrap_or_default();

    let brokers = settings::value(&choria_cfg, "plugin.choria.middleware_hosts").unwrap_or_default();
    // Without a valid list, only the brokers in the directory are known.
    drop(description.set("brokers", brokers));
    Ok(description)
}

/// The tokens and certificates that the description names, and those of any other broker in the directory.
fn credential_files(description: &Description, files: &Files) -> Vec<String> {
    let mut names = Vec::new();
    for credential in description.credentials() {
        if description.uses_tokens() {
            names.push(format!("{}.jwt", credential.stem));
        }
        if description.certificates || credential.kind == CredentialKind::Broker {
            names.push(format!("{}.pem", credential.stem));
        }
    }

    let folders = files.subdirectories("broker").into_iter().map(|name| format!("broker/{name}"));
    for folder in folders.chain(["broker".to_owned()]) {
        let others = ["jwt", "pem"].map(|ending| format!("{folder}/broker.{ending}"));
        names.extend(others.into_iter().filter(|name| files.has(name)));
    }
    names.sort();
    names.dedup();
    names
}

/// When each credential expires.
pub(super) fn expiry_table(site: &Site) -> Result<String, SiteError> {
    let mut lines =
        vec!["Credentials expire at these times; renew them with `quartermaster init --renew`:".to_owned()];
    for name in credential_files(&site.applied_description, &site.files) {
        let end = match site.files.get(&name)? {
            Some(text) => expiry(&text).map_or_else(|| "unknown".to_owned(), clock::rfc3339),
            None => "not in this directory".to_owned(),
        };
        lines.push(format!("  {end:<22}{name}"));
    }
    Ok(join(lines))
}

/// When a client's token, a broker's token or a chain of certificates expires, in Unix seconds.
fn expiry(text: &str) -> Option<i64> {
    let of_client = parse_client(text.trim()).ok().and_then(|claims| claims.standard.exp);
    let of_token = of_client.or_else(|| parse_server(text.trim()).ok()?.standard.exp);
    of_token.or_else(|| expiry_dates(text).min())
}

/// Only what this issuer has signed is signed again, so a changed token gains no permissions.
fn renew_token(file: &Path, issuer: &SigningKey, validity: Duration) -> Result<String, SiteError> {
    let text = read(file)?;
    let jwt = text.trim();
    let terms = token_terms(Some(validity))?;
    let wrong_signer =
        || unusable(file, "it was not signed by this issuer; move it away to renew the others");

    if let Ok(claims) = parse_client(jwt) {
        if !has_signed(issuer, jwt) {
            return Err(wrong_signer());
        }
        return Ok(renew_client_token(claims, issuer, terms)?);
    }

    // Otherwise it is a broker's token. It may have expired, so it is verified as of the time of its signing.
    let key = VerifyKey::Ed25519(issuer.ed25519_public().unwrap_or_default());
    let signed_at = parse_server(jwt).ok().and_then(|claims| claims.standard.iat).ok_or_else(wrong_signer)?;
    let claims = verify_server(jwt, &key, WallClock::from_seconds(signed_at)).map_err(|_| wrong_signer())?;

    let broker_key = keys::load_issuer(&file.with_extension("seed"))?;
    let is_for_this_key = claims.standard.public_key == broker_key.ed25519_public().map(hex::encode);
    // A chained token was signed by a key below the issuer, and not by the issuer itself.
    if claims.standard.is_chained() || !is_for_this_key {
        return Err(wrong_signer());
    }
    Ok(broker_token(&claims.identity, &broker_key, issuer, terms)?)
}

/// Only what this authority has signed itself is signed again. `None` for its own certificate.
fn renew_certificate(
    file: &Path,
    authority: &Authority,
    validity: Duration,
) -> Result<Option<String>, SiteError> {
    // Only the first certificate of each chain counts, because the signature has to be a direct one.
    let old_chain = blocks(&read_lossy(file)?, CERTIFICATE);
    let old = old_chain.get(..1).unwrap_or_default();
    let signer_chain = blocks(&authority.chain(), CERTIFICATE);
    let signer = signer_chain.get(..1).unwrap_or_default();
    if old == signer {
        // A CA that allows no intermediate below it signs for servers itself, so signer.pem is its own
        // certificate.
        return Ok(None);
    }

    let wrong_signer = || unusable(file, "it was not signed by this CA; move it away to renew the others");
    let facts = old.first().and_then(|der| CertificateFacts::of(der)).ok_or_else(wrong_signer)?;
    if !chains_to_root(old, signer, clock::now().seconds()) {
        return Err(wrong_signer());
    }

    let terms = certificate_terms(validity)?;
    if facts.is_authority {
        let key_file = file.with_extension("key");
        let (_, key) = keys::load_authority(file, Some(&key_file))?;
        return Ok(Some(authority.delegate(SIGNER_NAME, &KeyPair::from_pem(&key)?, terms)?));
    }

    let key = SubjectPublicKeyInfo::from_der(&facts.public_key)?;
    let name = facts.common_name.unwrap_or_default();
    if facts.is_for_brokers {
        let hosts = old.first().map_or_default(|der| hosts(der));
        return Ok(Some(authority.issue_to_broker(&name, &hosts, &key, terms)?));
    }
    Ok(Some(authority.issue(&name, CertificateUse::Client, &key, terms)?))
}
