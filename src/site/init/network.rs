//! Makes the keys and secrets of a new network, or loads those of an existing one.
//!
//! A network uses either tokens, which its issuer signs, or certificates from a CA. New files are only staged
//! here, and `Site::create` writes them.

use std::path::Path;

use quartermaster_common::clock;
use quartermaster_common::text::causes;
use quartermaster_proto::choria::attestation::FACTS_FILES;
use quartermaster_proto::choria::authority::Authority;
use quartermaster_proto::choria::certificate::{CERTIFICATE, armour, blocks};
use quartermaster_proto::choria::token::{VerifyKey, verify_provisioning};
use rcgen::KeyPair;
use zeroize::Zeroizing;

use super::InitArgs;
use crate::site::files::{read, read_lossy, unusable};
use crate::site::keys::{self, ROOT_NAME, ROOT_VALIDITY, certificate_terms, random_password};
use crate::site::{Site, SiteError};

/// Fills `site.shared`, the values on which all files of the site have to agree.
pub(super) fn prepare(args: &InitArgs, site: &mut Site) -> Result<(), SiteError> {
    if args.issuer.is_some() && args.ca.is_some() {
        let why = "use either --issuer or --ca, not both. To verify the brokers' certificates in a network with \
             an issuer, use --broker-ca";
        return Err(SiteError::Usage(why.to_owned()));
    }
    if args.issuer.is_some() && args.broker_ca.is_none() {
        let why = "--issuer needs --broker-ca, or Quartermaster would send its password to any machine that answers \
             at a broker's address. Pass the CA certificate that signed the brokers' certificates, or a broker's \
             own certificate if it is self-signed";
        return Err(SiteError::Usage(why.to_owned()));
    }
    if args.jwt.is_some() && args.issuer.is_none() && args.jwt_cert.is_none() {
        return Err(SiteError::Usage("--jwt needs --issuer, or --ca and --jwt-cert".to_owned()));
    }

    if site.description.uses_tokens() {
        if args.issuer.is_none() {
            keys::create_seed("offline/issuer", &mut site.files)?;
        }
        site.shared.issuer = site.issuer()?.ed25519_public();
    }
    site.shared.trusted = load_or_create_roots(args, site)?;

    site.shared.facts = facts_files_in_service(FACTS_FILES);
    match &args.jwt {
        Some(file) => adopt_provisioning_jwt(args, file, site)?,
        None => create_provisioning_secrets(site)?,
    }

    site.shared.system_password = random_password()?;
    site.shared.password = match &args.password_file {
        Some(file) => read_password(file)?,
        None => random_password()?,
    };

    // This is the intermediate CA for the certificates of servers. `Site::create` only makes one that stays in the
    // site directory, so one that goes to Vault is made here.
    if site.description.vault.is_some() {
        site.make_signer("provisioner/signer")?;
    }
    Ok(())
}

fn read_password(file: &Path) -> Result<Zeroizing<String>, SiteError> {
    let password = Zeroizing::new(read(file)?.trim().to_owned());
    if password.is_empty() || password.contains(char::is_control) {
        return Err(unusable(file, "it must contain only the password, on one line"));
    }
    Ok(password)
}

/// The trusted roots in PEM. A new network gets a new CA.
fn load_or_create_roots(args: &InitArgs, site: &mut Site) -> Result<Option<String>, SiteError> {
    // The file may have further roots, and also a private key.
    if let Some(file) = args.broker_ca.as_ref().or(args.ca.as_ref()) {
        return only_certificates(&read_lossy(file)?)
            .map(Some)
            .ok_or_else(|| unusable(file, "it contains no PEM certificate"));
    }

    let key = KeyPair::generate()?;
    let certificate = Authority::root(ROOT_NAME, &key, certificate_terms(ROOT_VALIDITY)?)?;
    site.files.put_public("offline/ca.pem", certificate.clone());
    site.files.put_secret("offline/ca.key", key.serialize_pem());
    Ok(only_certificates(&certificate))
}

/// The certificates in this text without anything else, such as a private key. `None` if there are none.
fn only_certificates(pem: &str) -> Option<String> {
    let certificates: String = blocks(pem, CERTIFICATE).iter().map(|der| armour(der)).collect();
    if certificates.is_empty() { None } else { Some(certificates) }
}

/// Chooses the key that signs a new provisioning.jwt, and the secret token in it. A network with certificates
/// has no issuer, so it gets a key for this alone.
fn create_provisioning_secrets(site: &mut Site) -> Result<(), SiteError> {
    let key = match site.shared.issuer {
        Some(issuer) => issuer,
        None => keys::create_seed("offline/image", &mut site.files)?.ed25519_public().unwrap_or_default(),
    };
    site.shared.provisioning_jwt_key = hex::encode(key);
    site.shared.token = random_password()?;
    Ok(())
}

/// Reads the certificate or the public key that verifies provisioning.jwt.
fn read_provisioning_jwt_key(file: &Path) -> Result<String, SiteError> {
    let text = read_lossy(file)?;
    match only_certificates(&text) {
        Some(certificates) => Ok(certificates),
        None if text.contains("PRIVATE KEY") => {
            Err(unusable(file, "it is a private key; pass the matching certificate to --jwt-cert"))
        }
        None => Ok(read(file)?.to_string()),
    }
}

/// Takes the token, the key and the facts files from the provisioning.jwt of existing machine images.
fn adopt_provisioning_jwt(args: &InitArgs, file: &Path, site: &mut Site) -> Result<(), SiteError> {
    site.shared.provisioning_jwt_key = match &args.jwt_cert {
        Some(file) => read_provisioning_jwt_key(file)?,
        None => site.shared.issuer.map_or_default(hex::encode),
    };

    let jwt = read(file)?;
    let claims = VerifyKey::from_text(&site.shared.provisioning_jwt_key)
        .and_then(|key| verify_provisioning(jwt.trim(), &key, clock::now()))
        .map_err(|error| unusable(file, causes(&error)))?;

    // Admission needs the host key attestation in evidence.json.
    let reports_attestation = claims.facts_files.split(':').any(|name| name.ends_with("/evidence.json"));
    if args.admission && !reports_attestation {
        return Err(unusable(
            file,
            format!(
                "servers would not report their host key attestation. For --admission, create \
                 provisioning.jwt with `--facts {FACTS_FILES}`"
            ),
        ));
    }

    if let Some(facts) = facts_files_in_service(&claims.facts_files) {
        site.shared.facts = Some(facts);
    }
    site.shared.token = Zeroizing::new(claims.token);
    site.shared.has_foreign_provisioning_jwt = true;
    Ok(())
}

/// Leaves out the invitation, because any client that may ask for facts could read it.
fn facts_files_in_service(files: &str) -> Option<String> {
    let names: Vec<_> =
        files.split(':').filter(|name| !name.is_empty() && !name.ends_with("/invitation.json")).collect();
    if names.is_empty() { None } else { Some(names.join(":")) }
}
