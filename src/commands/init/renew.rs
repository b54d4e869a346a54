//! `init --renew`: new tokens and certificates for the keys that `init` made. Either all of them can be renewed, or none is.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_kit::time::{WallClock, rounded};
use quartermaster_proto::choria::authority::{Authority, CertificateUse};
use quartermaster_proto::choria::certificate::{CERTIFICATE, CertificateFacts, blocks, leads_to};
use quartermaster_proto::choria::network::{broker_token, renew_client_token};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{
    VerifyKey, issuer_of_client, parse_client, parse_server, verify_server,
};
use quartermaster_runtime::clock;
use rcgen::{KeyPair, SubjectPublicKeyInfo};

use super::files::{NewFiles, read, unusable};
use super::keys::{self, certificate_terms, token_terms};
use super::network::SIGNER_NAME;
use super::{InitArgs, InitError};
use crate::account::how_to_read;

const LOGINS: [&str; 4] =
    ["provisioner/provisioner", "provisioner/signer", "provisioner/fleet", "client/admin"];

pub(super) fn renew(args: &InitArgs) -> Result<String, InitError> {
    let dir = &args.dir;
    let brokers = std::fs::read_dir(dir.join("broker")).into_iter().flatten().flatten();
    let mut brokers: Vec<_> =
        brokers.map(|entry| format!("broker/{}/broker", entry.file_name().to_string_lossy())).collect();
    brokers.sort();
    let stems: Vec<String> =
        LOGINS.into_iter().chain(["broker/broker"]).map(str::to_owned).chain(brokers).collect();
    let existing = |ending: &str| {
        let names = stems.iter().map(|stem| format!("{stem}.{ending}"));
        names.filter(|name| dir.join(name).is_file()).collect::<Vec<_>>()
    };
    let (tokens, certificates) = (existing("jwt"), existing("pem"));
    if tokens.is_empty() && certificates.is_empty() {
        if let Some(why) = stems.iter().find_map(|stem| how_to_read(&dir.join(stem))) {
            return Err(unusable(dir, why));
        }
        return Err(unusable(dir, "it has no logins of `init`; name their folder with --dir"));
    }
    let key_file = |given: &Option<PathBuf>, name: &str, option: &str| {
        let offline = Some(dir.join(name)).filter(|file| file.exists() || how_to_read(file).is_some());
        given
            .clone()
            .or(offline)
            .ok_or_else(|| InitError::Usage(format!("{name} is not here: put it back, or use {option}")))
    };
    let (mut files, mut note) = (NewFiles::default(), String::new());
    if !tokens.is_empty() {
        let issuer = keys::load_issuer(&key_file(&args.issuer, "offline/issuer.seed", "--issuer")?)?;
        for name in tokens {
            let renewed = token(&dir.join(&name), &issuer, args.validity)?;
            files.secret(name, renewed);
        }
    }
    if !certificates.is_empty() {
        let (authority, _) =
            keys::load_authority(&key_file(&args.ca, "offline/ca.pem", "--ca")?, args.ca_key.as_deref())?;
        let left =
            Duration::from_secs(authority.expires().saturating_sub(clock::now().seconds()).unsigned_abs());
        if left < args.validity {
            note = format!(", but the certificates end with their CA in {}", rounded(left));
        }
        for name in certificates {
            let renewed = certificate(&dir.join(&name), &authority, args.validity)?;
            files.public(name, renewed);
        }
    }
    files.replace(dir)?;
    Ok(format!(
        "Renewed for {}{note}:\n  {}\n\nCopy them to where they are used. Quartermaster reads them by itself; restart the brokers one by one.\n",
        rounded(args.validity),
        files.names().collect::<Vec<_>>().join("\n  "),
    ))
}

/// Only what this issuer has signed is signed again, so a changed token gains no permissions.
fn token(file: &Path, issuer: &SigningKey, validity: Duration) -> Result<String, InitError> {
    let (text, public) = (read(file)?, issuer.ed25519_public());
    let (jwt, key) = (text.trim(), VerifyKey::Ed25519(public.unwrap_or_default()));
    let terms = token_terms(Some(validity))?;
    let foreign = || unusable(file, "it was not signed by this issuer");
    if let Ok(claims) = parse_client(jwt) {
        if issuer_of_client(jwt, Some(&key)) != public || claims.standard.is_chained() {
            return Err(foreign());
        }
        return Ok(renew_client_token(claims, issuer, terms)?);
    }
    let signed_at = parse_server(jwt).ok().and_then(|claims| claims.standard.iat).ok_or_else(foreign)?;
    let claims = verify_server(jwt, &key, WallClock::from_seconds(signed_at)).map_err(|_| foreign())?;
    let own = keys::load_issuer(&file.with_extension("seed"))?;
    if claims.standard.is_chained() || claims.standard.public_key != own.ed25519_public().map(hex::encode) {
        return Err(foreign());
    }
    Ok(broker_token(&claims.identity, &own, issuer, terms)?)
}

/// Only what this authority has signed itself is signed again.
fn certificate(file: &Path, authority: &Authority, validity: Duration) -> Result<String, InitError> {
    let (old, own) = (blocks(&read(file)?, CERTIFICATE), blocks(&authority.chain(), CERTIFICATE));
    let [old, own] = [&old, &own].map(|chain| chain.get(..1).unwrap_or_default());
    if old == own {
        // The authority allows none below it, and signs for servers itself.
        return Ok(authority.chain());
    }
    let facts = old
        .first()
        .and_then(|der| CertificateFacts::of(der))
        .filter(|_| leads_to(old, own, clock::now().seconds()));
    let facts = facts.ok_or_else(|| unusable(file, "it was not signed by this CA"))?;
    let terms = certificate_terms(validity)?;
    if facts.is_authority {
        let key_file = file.with_extension("key");
        let (_, key) = keys::load_authority(file, Some(&key_file))?;
        return Ok(authority.delegate(SIGNER_NAME, &KeyPair::from_pem(&key)?, terms)?);
    }
    let usage = if facts.is_for_brokers { CertificateUse::Broker } else { CertificateUse::Client };
    let key = SubjectPublicKeyInfo::from_der(&facts.public_key)?;
    Ok(authority.issue(&facts.common_name.unwrap_or_default(), usage, &key, terms)?)
}
