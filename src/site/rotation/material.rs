//! Makes the new key of a rotation, keeps it beside the old one, and puts those of each phase in place.
//!
//! While a rotation lasts, the site keeps a copy of both *sides*, the old key and the new one. Each phase
//! copies from the side that the rotation moves to, so a rollback uses the same code. All changes are only
//! staged. The key of a root never leaves `offline/`, and nothing moves to a root whose key is missing.

use quartermaster_common::clock;
use quartermaster_proto::choria::authority::Authority;
use quartermaster_proto::choria::certificate::{CERTIFICATE, armour, blocks, chains_to_root, expiry_dates};
use quartermaster_proto::choria::token::parse_client;
use rcgen::KeyPair;
use zeroize::Zeroizing;

use super::{KeyKind, KeySide, Phase, Rotation};
use crate::site::keys::{ROOT_NAME, ROOT_VALIDITY, SIGNER_NAME, certificate_terms, random_password};
use crate::site::verify::require_accepted;
use crate::site::{CredentialKind, Files, Site, SiteError, read_offline_file};

fn saved_copy_name(key_side: KeySide, name: &str) -> String {
    format!(".site/rotation-{key_side}-{name}")
}

/// The key of a root never leaves `offline/`, the directory that the operator keeps off this machine.
fn root_key_file(key_side: KeySide) -> String {
    format!("offline/ca-{key_side}.key")
}

/// The signing key, and its token or certificate.
const fn signer_files(site: &Site) -> [&'static str; 2] {
    if site.description.uses_tokens() { ["signer.seed", "signer.jwt"] } else { ["signer.key", "signer.pem"] }
}

fn stage_copy(site: &mut Site, from: &str, to: String) -> Result<(), SiteError> {
    let text = site.files.read(from)?;
    site.files.put_secret(to, text);
    Ok(())
}

/// The root certificate of this side, in PEM.
pub(super) fn root(site: &Site, key_side: KeySide) -> Result<String, SiteError> {
    Ok(site.files.read(&saved_copy_name(key_side, "ca.pem"))?.to_string())
}

/// The second token that the instances accept in this phase.
pub(super) fn previous_token(
    site: &Site,
    rotation: &Rotation,
) -> Result<Option<Zeroizing<String>>, SiteError> {
    if rotation.kind != KeyKind::Token || rotation.phase == Phase::Retire {
        return Ok(None);
    }
    site.files.read(&saved_copy_name(rotation.target().other(), "token")).map(Some)
}

/// Whether a rotation of the CA has moved the intermediate CA to another root than this one.
pub(crate) fn has_moved_signer(files: &Files, authority: &Authority) -> Result<bool, SiteError> {
    if !files.has(&saved_copy_name(KeySide::New, "ca.pem")) {
        return Ok(false);
    }

    let chain = blocks(&files.read("provisioner/signer.pem")?, CERTIFICATE);
    Ok(!chains_to_root(&chain, &blocks(&authority.chain(), CERTIFICATE), clock::now().seconds()))
}

/// Makes the new key, and keeps copies of both sides. Nothing uses the new one yet.
pub(super) fn create(site: &mut Site, kind: KeyKind) -> Result<(), SiteError> {
    if let Some(why) = why_cannot_rotate(site, kind)? {
        return Err(SiteError::Refused(format!(
            "cannot rotate the {kind}, because {why}; follow docs/rotation.md#without-rotate"
        )));
    }

    match kind {
        KeyKind::Signer => create_signer(site),
        KeyKind::Ca => create_root(site),
        KeyKind::Token => {
            site.files.put_secret(saved_copy_name(KeySide::Old, "token"), site.shared.token.clone());
            site.files.put_secret(saved_copy_name(KeySide::New, "token"), random_password()?);
            Ok(())
        }
    }
}

fn why_cannot_rotate(site: &Site, kind: KeyKind) -> Result<Option<&'static str>, SiteError> {
    let description = &site.description;
    Ok(match kind {
        KeyKind::Token if site.shared.has_foreign_provisioning_jwt => {
            Some("provisioning.jwt was not created by `init`")
        }
        KeyKind::Token if site.has_foreign_token_source()? => {
            Some("`token_file` in provisioner.yaml does not name provisioning.token")
        }
        KeyKind::Token
            if site.has_secret_files()
                && site.inline_secrets()?.iter().any(|key| key == "previous_token") =>
        {
            Some("provisioner.yaml already sets `previous_token`")
        }
        KeyKind::Signer | KeyKind::Ca if description.vault.is_some() => Some("the signing key is in Vault"),
        KeyKind::Ca if description.joined => Some("the CA and the brokers were not set up by `init`"),
        KeyKind::Signer if description.certificates && !site.authority()?.0.may_delegate() => {
            Some("your CA does not allow intermediate CAs, and therefore signs server certificates directly")
        }
        _ => None,
    })
}

fn save_old_signer(site: &mut Site) -> Result<(), SiteError> {
    for name in signer_files(site) {
        stage_copy(site, &format!("provisioner/{name}"), saved_copy_name(KeySide::Old, name))?;
    }
    Ok(())
}

fn create_signer(site: &mut Site) -> Result<(), SiteError> {
    if site.description.certificates {
        // This refuses the CA of another network.
        site.trusted_authority()?;
    }

    save_old_signer(site)?;
    site.make_signer(&saved_copy_name(KeySide::New, "signer"))
}

fn create_root(site: &mut Site) -> Result<(), SiteError> {
    require_no_other_ca(site)?;
    let old_key = read_offline_file(&site.files, "offline/ca.key", "")?;
    let old_root = site.trusted_authority()?.chain();
    site.files.put_secret(root_key_file(KeySide::Old), old_key);
    site.files.put_secret(saved_copy_name(KeySide::Old, "ca.pem"), old_root);

    // A handshake only shows the names of the CAs that a broker accepts, so this one must be new.
    let terms = certificate_terms(ROOT_VALIDITY)?;
    let name = format!("{ROOT_NAME} {:.8}", hex::encode(terms.random));
    let key = KeyPair::generate()?;
    let root = Authority::root(&name, &key, terms)?;

    let key = Zeroizing::new(key.serialize_pem());
    let authority = Authority::from_pem(&root, &key)?;
    site.files.put_secret(root_key_file(KeySide::New), key);
    site.files.put_secret(saved_copy_name(KeySide::New, "ca.pem"), root);

    if site.description.certificates {
        save_old_signer(site)?;
        let key = KeyPair::generate()?;
        let chain = authority.delegate(SIGNER_NAME, &key, certificate_terms(site.description.validity)?)?;
        require_accepted("the new intermediate CA", &chain, &authority.anchor())?;
        site.files.put_secret(saved_copy_name(KeySide::New, "signer.pem"), chain);
        site.files.put_secret(saved_copy_name(KeySide::New, "signer.key"), key.serialize_pem());
    }
    Ok(())
}

fn require_no_other_ca(site: &Site) -> Result<(), SiteError> {
    if site.args.ca.is_some() || site.args.ca_key.is_some() {
        let why = "--ca and --ca-key can't be used in a CA rotation, which generates the new root CA itself: \
             omit them, and copy offline/ back into the site directory";
        return Err(SiteError::Usage(why.to_owned()));
    }
    Ok(())
}

/// Refuses a rollback to an expired signing key: servers that return for new credentials would get none.
pub(super) fn require_valid_old_signer(site: &Site) -> Result<(), SiteError> {
    let [_, credential] = signer_files(site);
    let Some(text) = site.files.get(&saved_copy_name(KeySide::Old, credential))? else { return Ok(()) };

    let expires = match parse_client(text.trim()) {
        Ok(claims) => claims.standard.exp,
        Err(_) => expiry_dates(&text).min(),
    };
    if expires.is_some_and(|expires| expires <= clock::now().seconds()) {
        let why = "cannot roll back, because the token or certificate of the old signing key has expired; \
             finish the rotation with `quartermaster rotate continue` instead";
        return Err(SiteError::Refused(why.to_owned()));
    }
    Ok(())
}

/// Stages the files of the rotation's phase.
pub(super) fn install(site: &mut Site, rotation: &mut Rotation) -> Result<(), SiteError> {
    let key_side = rotation.target();
    match rotation.kind {
        KeyKind::Signer => install_signer(site, key_side)?,
        KeyKind::Token => site.shared.token = site.files.read(&saved_copy_name(key_side, "token"))?,
        KeyKind::Ca => {
            require_no_other_ca(site)?;
            // Nothing may move to a root whose key is lost.
            root_key(site, key_side)?;
            install_roots(site, rotation)?;

            if rotation.phase >= Phase::Reissue && site.description.certificates {
                install_signer(site, key_side)?;
            }
            // The site's own certificates are replaced only once.
            if rotation.phase >= Phase::Switch && rotation.own_certificates != key_side {
                install_authority(site, key_side)?;
                discard_certificates(site);
                rotation.own_certificates = key_side;
            }
        }
    }
    Ok(())
}

fn install_signer(site: &mut Site, key_side: KeySide) -> Result<(), SiteError> {
    let [key, credential] = signer_files(site);

    // If the key is in place, its credential stays too: `init --renew` may have extended that meanwhile.
    let installed = site.files.get(&format!("provisioner/{key}"))?;
    let wanted = site.files.read(&saved_copy_name(key_side, key))?;
    if installed == Some(wanted) {
        return Ok(());
    }

    for name in [key, credential] {
        stage_copy(site, &saved_copy_name(key_side, name), format!("provisioner/{name}"))?;
    }
    Ok(())
}

/// Adds the target's root to the trusted ones, and in the last phase removes the other. Further roots stay.
fn install_roots(site: &mut Site, rotation: &Rotation) -> Result<(), SiteError> {
    let key_side = rotation.target();
    let mut roots = blocks(site.shared.trusted.as_deref().unwrap_or_default(), CERTIFICATE);

    for wanted in blocks(&root(site, key_side)?, CERTIFICATE) {
        if !roots.contains(&wanted) {
            roots.push(wanted);
        }
    }
    if rotation.phase == Phase::Retire {
        let retired = blocks(&root(site, key_side.other())?, CERTIFICATE);
        roots.retain(|root| !retired.contains(root));
    }

    site.shared.trusted = Some(roots.iter().map(|der| armour(der)).collect());
    Ok(())
}

/// Finds the private key of this side's root. A copy of offline/ from before the rotation still has the old
/// key as ca.key, so that file is tried too.
fn root_key(site: &Site, key_side: KeySide) -> Result<Zeroizing<String>, SiteError> {
    let root = root(site, key_side)?;
    let file = root_key_file(key_side);

    for name in [file.as_str(), "offline/ca.key"] {
        if let Some(key) = site.files.get(name)?
            && Authority::from_pem(&root, &key).is_ok()
        {
            return Ok(key);
        }
    }

    let advice = if key_side == KeySide::New {
        ". If the key is lost, run `quartermaster rotate rollback`"
    } else {
        ""
    };
    Err(SiteError::Refused(format!(
        "the private key of the {key_side} root CA is missing: copy {file} back into \
         the site directory{advice}"
    )))
}

/// Makes this root the one that signs the site's own certificates.
fn install_authority(site: &mut Site, key_side: KeySide) -> Result<(), SiteError> {
    let key = root_key(site, key_side)?;
    let root = root(site, key_side)?;

    site.files.put_public("offline/ca.pem", root);
    site.files.put_secret("offline/ca.key", key);
    Ok(())
}

/// Removes the site's own certificates, so that the commit makes them again. They get new keys, because the old ones
/// may have leaked too.
fn discard_certificates(site: &mut Site) {
    // The keys that encrypt the commands of operators lie beside their credentials, and are made again too.
    if site.description.certificates {
        site.history.control_keys.clear();
    }

    for credential in site.credentials() {
        let has_certificate = site.description.certificates || credential.kind == CredentialKind::Broker;
        if has_certificate && credential.kind != CredentialKind::Signer {
            site.files.remove(&format!("{}.pem", credential.stem));
            site.files.remove(&format!("{}.key", credential.stem));
        }
    }
}

/// Deletes what was kept for a rotation that has ended.
pub(super) fn discard(site: &mut Site, rotation: &Rotation) -> Result<(), SiteError> {
    if rotation.kind == KeyKind::Ca {
        // offline/ may be a copy from an earlier phase.
        install_authority(site, rotation.target())?;
        site.files.remove(&root_key_file(KeySide::Old));
        site.files.remove(&root_key_file(KeySide::New));
    }

    for name in signer_files(site).into_iter().chain(["token", "ca.pem"]) {
        site.files.remove(&saved_copy_name(KeySide::Old, name));
        site.files.remove(&saved_copy_name(KeySide::New, name));
    }
    Ok(())
}
