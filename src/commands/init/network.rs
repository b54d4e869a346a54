//! All files of a new network, or of a provisioner in an existing one.

use std::time::Duration;

use quartermaster_proto::choria::authority::{Authority, CertificateUse};
use quartermaster_proto::choria::certificate::{CERTIFICATE, armour, blocks};
use quartermaster_proto::choria::evidence::FACTS_FILES;
use quartermaster_proto::choria::network::{BrokerFile, ClientRole, ImageToken, broker_token};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{VerifyKey, verify_provisioning};
use quartermaster_runtime::clock;
use quartermaster_runtime::text::causes;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use zeroize::Zeroizing;

use super::files::{NewFiles, read, unusable};
use super::keys::{self, certificate_terms, password, token_terms};
use super::site::NetworkPlan;
use super::{InitError, mesh, texts};

const ROOT_VALIDITY: Duration = Duration::from_hours(20 * 365 * 24);
/// The names of the provisioner and the first client. Servers only accept certificates of callers with this ending.
pub(super) const CERTIFIED: [&str; 2] = ["quartermaster.mcollective", "admin.mcollective"];
/// The same with tokens.
pub(super) const CALLERS: [&str; 2] = ["quartermaster", "admin"];
pub(super) const SIGNER_NAME: &str = "Quartermaster server CA";

/// Name, text and mode of the files with which a machine shows its evidence.
const EVIDENCE: [(&str, &str, u32); 3] = [
    ("quartermaster-evidence", include_str!("image/quartermaster-evidence"), 0o755),
    ("quartermaster-evidence.path", include_str!("image/quartermaster-evidence.path"), 0o644),
    ("quartermaster-evidence.service", include_str!("image/quartermaster-evidence.service"), 0o644),
];

/// What the configuration files have to agree on.
pub(super) struct SharedValues {
    /// The issuer's public key.
    pub issuer: Option<[u8; 32]>,
    pub password: Zeroizing<String>,
    /// The provisioning token.
    pub token: Zeroizing<String>,
    pub verifies_brokers: bool,
}

pub(super) fn files(site: &NetworkPlan<'_>) -> Result<NewFiles, InitError> {
    let (args, mut files) = (site.args, NewFiles::default());
    let issuer = match &args.issuer {
        Some(file) => Some(keys::load_issuer(file)?),
        None => site.uses_tokens.then(|| keys::seed("offline/issuer", &mut files)).transpose()?,
    };
    let authority = match &args.ca {
        Some(file) => Some(keys::load_authority(file, args.ca_key.as_deref())?),
        None => (!site.joins).then(|| root(&mut files)).transpose()?,
    };
    let trusted = match args.broker_ca.as_ref().or(args.ca.as_ref()) {
        // The file may have further roots, and also a private key.
        Some(file) => Some(
            only_certificates(&read(file)?)
                .ok_or_else(|| unusable(file, "it contains no PEM certificate"))?,
        ),
        None => authority.as_ref().map(|(authority, _)| authority.anchor()),
    };
    if let Some(pem) = &trusted {
        files.public("provisioner/ca.pem", pem.clone());
        files.public("client/ca.pem", pem.clone());
    }
    let (token, image_key) = image(site, issuer.as_ref(), &mut files)?;
    let password = match &args.password_file {
        Some(file) => Some(Zeroizing::new(read(file)?.trim().to_owned()))
            .filter(|password| !password.is_empty() && !password.contains(char::is_control))
            .ok_or_else(|| unusable(file, "it must have one line with the password"))?,
        None => password()?,
    };
    let public = issuer.as_ref().and_then(SigningKey::ed25519_public);
    let shared = SharedValues { issuer: public, password, token, verifies_brokers: trusted.is_some() };
    match (&issuer, &authority) {
        (Some(issuer), _) => tokens(site, issuer, &mut files)?,
        (None, Some((authority, key))) => {
            files.public("provisioner/image.public", image_key.clone());
            certificates(site, authority, key, &mut files)?;
        }
        (None, None) => {}
    }
    if let Some((authority, _)) = authority.as_ref().filter(|_| !site.joins) {
        brokers(site, &shared, authority, issuer.as_ref(), &image_key, &mut files)?;
    } else {
        let needs_key = issuer.is_none() && args.jwt.is_none();
        if needs_key {
            files.public("broker/image.public", image_key);
        }
        files.secret("broker/additions.conf", texts::broker_additions(site, &shared, needs_key));
    }
    files.secret("provisioner/admin.token", keys::password()?);
    files.secret("provisioner/provisioner.yaml", texts::provisioner(site, &shared));
    files.public("provisioner/choria.cfg", texts::provisioner_login(site, &shared));
    let mesh = mesh::create(site, shared.issuer, trusted.as_deref())?;
    files.secret("provisioner/rules.yaml", texts::rules(site, &mesh));
    for (name, text, mode) in EVIDENCE {
        files.add(format!("image/{name}"), text.to_owned(), mode);
    }
    files.public("client/client.conf", texts::client_login(site, &shared));
    Ok(files)
}

fn only_certificates(pem: &str) -> Option<String> {
    Some(blocks(pem, CERTIFICATE).iter().map(|der| armour(der)).collect::<String>())
        .filter(|found| !found.is_empty())
}

fn root(files: &mut NewFiles) -> Result<(Authority, Zeroizing<String>), InitError> {
    let key = KeyPair::generate()?;
    let certificate = Authority::root("Quartermaster root CA", &key, certificate_terms(ROOT_VALIDITY)?)?;
    let key = Zeroizing::new(key.serialize_pem());
    let authority = Authority::from_pem(&certificate, &key)?;
    files.public("offline/ca.pem", certificate);
    files.secret("offline/ca.key", key.clone());
    Ok((authority, key))
}

/// Adds provisioning.jwt. Returns the provisioning token in it, and the text of the key that verifies it.
fn image(
    site: &NetworkPlan<'_>,
    issuer: Option<&SigningKey>,
    files: &mut NewFiles,
) -> Result<(Zeroizing<String>, String), InitError> {
    let public = |key: &SigningKey| key.ed25519_public().map(hex::encode).unwrap_or_default();
    if let Some(file) = &site.args.jwt {
        let key_text = match &site.args.jwt_cert {
            Some(file) => {
                let text = read(file)?;
                let is_secret = text.contains("PRIVATE KEY");
                let key = only_certificates(&text).or_else(|| (!is_secret).then(|| text.to_string()));
                key.ok_or_else(|| unusable(file, "it is a private key; use its certificate"))?
            }
            None => issuer.map(public).unwrap_or_default(),
        };
        let jwt = read(file)?;
        let claims = VerifyKey::from_text(&key_text)
            .and_then(|key| verify_provisioning(jwt.trim(), &key, clock::now()));
        let claims = claims.map_err(|error| unusable(file, causes(&error)))?;
        if site.args.admission && !claims.chf.split(':').any(|name| name.ends_with("/evidence.json")) {
            return Err(unusable(
                file,
                format!("--admission needs one that was made with `--facts {FACTS_FILES}`"),
            ));
        }
        return Ok((Zeroizing::new(claims.cht), key_text));
    }
    let own;
    let key = if let Some(issuer) = issuer {
        issuer
    } else {
        own = keys::seed("offline/image", files)?;
        &own
    };
    let token = password()?;
    let image = ImageToken {
        token: &token,
        urls: &site.urls,
        is_protocol_2: issuer.is_some(),
        is_upgradable: false,
        extensions: None,
        facts: FACTS_FILES,
    };
    // It never expires, because a server with an expired one can't be renewed.
    files.secret("image/provisioning.jwt", image.sign(key, token_terms(None)?)?);
    Ok((token, public(key)))
}

fn tokens(site: &NetworkPlan<'_>, issuer: &SigningKey, files: &mut NewFiles) -> Result<(), InitError> {
    let [fleet, admin] = CALLERS;
    for (file, role, name) in [
        ("provisioner/provisioner", ClientRole::Provisioner, "provisioner"),
        ("provisioner/signer", ClientRole::Signer, "provisioner_signer"),
        ("provisioner/fleet", ClientRole::Fleet, fleet),
        ("client/admin", ClientRole::Admin, admin),
    ] {
        let key = keys::seed(file, files)?;
        files.secret(
            format!("{file}.jwt"),
            role.token(name, &key, issuer, token_terms(Some(site.args.validity))?)?,
        );
    }
    Ok(())
}

fn certificates(
    site: &NetworkPlan<'_>,
    authority: &Authority,
    own_key: &Zeroizing<String>,
    files: &mut NewFiles,
) -> Result<(), InitError> {
    let terms = || certificate_terms(site.args.validity);
    for (file, name) in ["provisioner/provisioner", "client/admin"].into_iter().zip(CERTIFIED) {
        // Requests are signed with RSA.
        let key = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048)?;
        files.public(format!("{file}.pem"), authority.issue(name, CertificateUse::Client, &key, terms()?)?);
        files.secret(format!("{file}.key"), key.serialize_pem());
    }
    let (chain, key) = if authority.may_delegate() {
        let key = KeyPair::generate()?;
        // `--renew` can't reach into Vault.
        let terms = if site.args.vault.is_some() { certificate_terms(ROOT_VALIDITY)? } else { terms()? };
        (authority.delegate(SIGNER_NAME, &key, terms)?, Zeroizing::new(key.serialize_pem()))
    } else {
        (authority.chain(), own_key.clone())
    };
    if site.args.vault.is_some() {
        files.secret("vault/bundle.pem", [key.as_str(), &chain].concat());
        files.add("vault/setup.sh", texts::vault_setup(site), 0o755);
    } else {
        files.public("provisioner/signer.pem", chain);
        files.secret("provisioner/signer.key", key);
    }
    Ok(())
}

fn brokers(
    site: &NetworkPlan<'_>,
    shared: &SharedValues,
    authority: &Authority,
    issuer: Option<&SigningKey>,
    image_key: &str,
    files: &mut NewFiles,
) -> Result<(), InitError> {
    let (system_password, validity) = (password()?, site.args.validity);
    for broker @ (host, port) in &site.brokers {
        let (folder, key) = (site.folder_of(broker), KeyPair::generate()?);
        files.public(
            format!("{folder}/broker.pem"),
            authority.issue(host, CertificateUse::Broker, &key, certificate_terms(validity)?)?,
        );
        files.secret(format!("{folder}/broker.key"), key.serialize_pem());
        // The members of a cluster need different names.
        let name = folder.strip_prefix("broker/").unwrap_or(host);
        if let Some(issuer) = issuer {
            let key = keys::seed(&format!("{folder}/broker"), files)?;
            files.secret(
                format!("{folder}/broker.jwt"),
                broker_token(name, &key, issuer, token_terms(Some(validity))?)?,
            );
        } else {
            files.public(format!("{folder}/ca.pem"), authority.anchor());
            files.public(format!("{folder}/image.public"), image_key.to_owned());
        }
        let is_local = host == "localhost" || host == "127.0.0.1";
        let configuration = BrokerFile {
            name,
            port: *port,
            listen: is_local.then_some("127.0.0.1"),
            peers: if site.brokers.len() > 1 { &site.brokers } else { &[] },
            folder: &site.broker_folder(),
            issuer: shared.issuer,
            provisioning_password: &shared.password,
            system_password: &system_password,
        };
        files.secret(format!("{folder}/broker.conf"), configuration.text());
    }
    Ok(())
}
