//! Makes the keys, tokens and certificates that a site lacks.
//!
//! Unlike configurations, credentials are not generated each time: a missing one has usually been moved to where it
//! is used. This file also signs provisioning.jwt, the token in the image of servers. All files are only staged.
//!
//! In a network with tokens, signing needs the issuer. It is in `offline/`, which is usually kept elsewhere.

use quartermaster_actors::broker::ServerAddress;
use quartermaster_common::clock;
use quartermaster_common::text::causes;
use quartermaster_proto::choria::attestation::FACTS_FILES;
use quartermaster_proto::choria::authority::{Authority, CertificateUse};
use quartermaster_proto::choria::certificate::{CERTIFICATE, blocks, chains_to_root};
use quartermaster_proto::choria::chain::sign_claims;
use quartermaster_proto::choria::network::{ClientRole, ImageToken, broker_token};
use quartermaster_proto::choria::pem::{private_key, write_block};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{
    ClientClaims, ClientPermissions, VerifyKey, issuer_of_client, parse_client, parse_provisioning,
    verify_provisioning,
};
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use zeroize::Zeroizing;

use super::files::unusable;
use super::keys::{self, ROOT_VALIDITY, SIGNER_NAME, certificate_terms, token_terms};
use super::networks::DEFAULT_NETWORK;
use super::{Description, Site, SiteError, read_offline_file, texts};
use crate::daemon::operators::{OperatorRole, REPLIES, REQUESTS};

pub(crate) const PROVISIONING_JWT_FILE: &str = "image/provisioning.jwt";
const SIGNER_CALLER: &str = "provisioner_signer";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Credential {
    /// Its files are `STEM.pem` and `STEM.key`, or `STEM.jwt` and `STEM.seed`. A broker can have all four.
    pub stem: String,
    /// The name in its certificate or token.
    pub name: String,
    pub kind: CredentialKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CredentialKind {
    Broker,
    /// For reaching servers in provisioning mode.
    Provisioner,
    /// For the fleet connection, in a network with tokens.
    Fleet,
    /// The key that signs the tokens or certificates of servers.
    Signer,
    Admin,
    Reader,
}

impl Description {
    pub(super) fn credentials(&self) -> Vec<Credential> {
        let mut credentials = Vec::new();
        let mut add = |stem: &str, name: &str, kind| {
            credentials.push(Credential { stem: stem.to_owned(), name: name.to_owned(), kind });
        };

        if self.uses_tokens() {
            add("provisioner/provisioner", "provisioner", CredentialKind::Provisioner);
            add("provisioner/signer", SIGNER_CALLER, CredentialKind::Signer);
            add("provisioner/fleet", "quartermaster", CredentialKind::Fleet);
        } else {
            add("provisioner/provisioner", &self.caller("quartermaster"), CredentialKind::Provisioner);
            if self.vault.is_none() {
                add("provisioner/signer", SIGNER_NAME, CredentialKind::Signer);
            }
        }

        for operator in self.operators() {
            let kind = if operator.role == OperatorRole::Admin {
                CredentialKind::Admin
            } else {
                CredentialKind::Reader
            };
            add(&operator.stem(), &self.caller(&operator.name), kind);
        }
        for broker in self.own_brokers() {
            add(
                &format!("{}/broker", self.broker_subdirectory(broker)),
                broker.host(),
                CredentialKind::Broker,
            );
        }
        credentials
    }
}

impl Site {
    pub(crate) fn credentials(&self) -> Vec<Credential> {
        self.description.credentials()
    }

    /// Makes the credentials that are new in the description, were removed by this change, or were asked for.
    pub(super) fn update_credentials(&mut self) -> Result<(), SiteError> {
        let known = self.applied_description.credentials();
        let endings = if self.description.uses_tokens() { ["jwt", "seed"] } else { ["pem", "key"] };

        for credential in
            self.credentials().iter().filter(|credential| credential.kind != CredentialKind::Broker)
        {
            if known.contains(credential) && !self.needs_creating(&credential.stem, endings) {
                continue;
            }

            if self.description.uses_tokens() {
                self.make_token(credential)?;
            } else if credential.kind == CredentialKind::Signer {
                // This refuses the CA of another network.
                self.trusted_authority()?;
                self.make_signer(&credential.stem)?;
            } else {
                self.make_certificate(credential)?;
            }
        }

        let brokers: Vec<_> = self.description.own_brokers().cloned().collect();
        for broker in &brokers {
            self.update_broker_credentials(broker)?;
        }

        if self.needs_creating("provisioner/admin", ["token"]) {
            self.files.put_secret("provisioner/admin.token", keys::random_password()?);
        }
        if texts::has_read_token(self) && self.needs_creating("provisioner/read", ["token"]) {
            self.files.put_secret("provisioner/read.token", keys::random_password()?);
        }
        self.grant_command_subjects()?;
        self.update_provisioning_jwt()
    }

    /// True if this change has removed one of these files, or if one is to be recreated.
    fn needs_creating<const N: usize>(&self, stem: &str, endings: [&str; N]) -> bool {
        let mut names = endings.iter().map(|ending| format!("{stem}.{ending}"));
        names.any(|name| self.files.is_removed(&name) || self.should_recreate(&name))
    }

    /// The CA, if the network would accept what it signs.
    pub(super) fn trusted_authority(&self) -> Result<Authority, SiteError> {
        let (authority, _) = self.authority()?;
        let roots = blocks(self.shared.trusted.as_deref().unwrap_or_default(), CERTIFICATE);

        // An expired CA leads to no root either. It passes here, because signing reports the real cause.
        let now = clock::now().seconds();
        if now < authority.expires() && !chains_to_root(&blocks(&authority.chain(), CERTIFICATE), &roots, now)
        {
            let file = self.args.ca.clone().unwrap_or_else(|| self.files.path("offline/ca.pem"));
            return Err(unusable(&file, "it is not the CA of this network"));
        }
        Ok(authority)
    }

    /// Makes a key that signs for servers, with its token or certificate.
    pub(crate) fn make_signer(&mut self, stem: &str) -> Result<(), SiteError> {
        if self.description.uses_tokens() {
            let credential = Credential {
                stem: stem.to_owned(),
                name: SIGNER_CALLER.to_owned(),
                kind: CredentialKind::Signer,
            };
            return self.make_token(&credential);
        }

        let uses_vault = self.description.vault.is_some();
        let (authority, own_key) = self.authority()?;
        let (chain, key) = if authority.may_delegate() {
            let key = KeyPair::generate()?;
            // `--renew` can't reach into Vault, so an intermediate CA there is valid for as long as a root.
            let validity = if uses_vault { ROOT_VALIDITY } else { self.description.validity };
            let terms = certificate_terms(validity)?;
            (authority.delegate(SIGNER_NAME, &key, terms)?, Zeroizing::new(key.serialize_pem()))
        } else {
            // The CA allows no CA below it, so it signs for servers itself. Only the key is copied, because
            // the comments in its file may not have been UTF-8.
            let key = private_key(&own_key)
                .map_err(|error| unusable(&self.files.path(&format!("{stem}.key")), causes(&error)))?;
            (authority.chain(), write_block(key.label(), &[], key.der()))
        };
        self.check_signer(&chain)?;

        if uses_vault {
            self.files.put_secret("vault/bundle.pem", [key.as_str(), &chain].concat());
        } else {
            self.files.put_public(format!("{stem}.pem"), chain);
            self.files.put_secret(format!("{stem}.key"), key);
        }
        Ok(())
    }

    fn make_token(&mut self, credential: &Credential) -> Result<(), SiteError> {
        let role = match credential.kind {
            CredentialKind::Provisioner => ClientRole::Provisioner,
            CredentialKind::Signer => ClientRole::Signer,
            CredentialKind::Fleet => ClientRole::Fleet,
            _ => ClientRole::Admin,
        };
        let name = format!("{}.jwt", credential.stem);
        let issuer = self.issuer()?;
        let key = keys::create_seed(&credential.stem, &mut self.files)?;

        let terms = token_terms(Some(self.description.validity))?;
        let mut token = role.token(&credential.name, &key, &issuer, terms)?;

        // A reader's token is that of an admin with fewer permissions.
        if credential.kind == CredentialKind::Reader {
            let claims =
                parse_client(&token).map_err(|error| unusable(&self.files.path(&name), causes(&error)))?;
            // Any request to a server needs `fleet_management`. Its policy decides which ones it answers.
            let permissions = ClientPermissions {
                fleet_management: true,
                events_viewer: true,
                ..ClientPermissions::default()
            };
            token = sign_claims(&ClientClaims { permissions, ..claims }, &issuer)?;
        }

        self.files.put_secret(name, token);
        Ok(())
    }

    fn make_certificate(&mut self, Credential { stem, name, .. }: &Credential) -> Result<(), SiteError> {
        let authority = self.trusted_authority()?;
        // Requests are signed with RSA.
        let key = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048)?;
        let terms = certificate_terms(self.description.validity)?;

        let certificate = authority.issue(name, CertificateUse::Client, &key, terms)?;
        self.add_certificate(stem, certificate)?;
        self.files.put_secret(format!("{stem}.key"), key.serialize_pem());
        Ok(())
    }

    /// A broker needs a certificate for all of its host names, and in a network with tokens also a token.
    fn update_broker_credentials(&mut self, broker: &ServerAddress) -> Result<(), SiteError> {
        let stem = format!("{}/broker", self.description.broker_subdirectory(broker));
        let validity = self.description.validity;
        let hosts = self.description.hosts_of(broker);
        let hosts_before = self.previous_address(broker).map(|old| self.applied_description.hosts_of(old));
        let is_new = hosts_before.is_none();
        let hosts_changed = hosts_before.as_ref() != Some(&hosts);

        if hosts_changed || self.needs_creating(&stem, ["pem", "key"]) {
            let key = self.load_or_make_key(&format!("{stem}.key"))?;
            let terms = certificate_terms(validity)?;
            let certificate =
                self.trusted_authority()?.issue_to_broker(broker.host(), &hosts, &key, terms)?;
            self.add_certificate(&stem, certificate)?;
        }

        if self.description.uses_tokens() && (is_new || self.needs_creating(&stem, ["jwt", "seed"])) {
            let issuer = self.issuer()?;
            let key = keys::create_seed(&stem, &mut self.files)?;
            let token =
                broker_token(&self.name_in_cluster(broker), &key, &issuer, token_terms(Some(validity))?)?;
            self.files.put_secret(format!("{stem}.jwt"), token);
        }
        Ok(())
    }

    fn load_or_make_key(&mut self, file: &str) -> Result<KeyPair, SiteError> {
        if let Some(text) = self.files.get(file)? {
            return KeyPair::from_pem(&text)
                .map_err(|error| unusable(&self.files.path(file), causes(&error)));
        }

        let key = KeyPair::generate()?;
        self.files.put_secret(file, key.serialize_pem());
        Ok(key)
    }

    /// Adds the subjects of operators' commands to the tokens that lack them, as soon as the issuer's key is here.
    /// Admins and readers send commands such as `status` on these subjects, and instances answer over the fleet
    /// connection. Certificates list no subjects, so they need nothing.
    fn grant_command_subjects(&mut self) -> Result<(), SiteError> {
        if !self.description.uses_tokens() {
            self.history.serves_operators = true;
            return Ok(());
        }

        let issuer = self.issuer().ok();
        for credential in self.credentials() {
            let (sends, receives) = match credential.kind {
                CredentialKind::Fleet => (REPLIES, REQUESTS),
                CredentialKind::Admin | CredentialKind::Reader => (REQUESTS, REPLIES),
                _ => continue,
            };
            let sends = format!("{sends}.>");
            let receives = format!("{receives}.>");

            let name = format!("{}.jwt", credential.stem);
            let token = self.files.get(&name)?.unwrap_or_default();
            let Ok(mut claims) = parse_client(token.trim()) else { continue };

            if !claims.pub_subjects.contains(&sends) {
                let Some(issuer) = issuer.as_ref().filter(|issuer| has_signed(issuer, token.trim())) else {
                    continue;
                };
                claims.pub_subjects.push(sends);
                claims.sub_subjects.push(receives);
                self.files.put_secret(name, sign_claims(&claims, issuer)?);
            }

            if credential.kind == CredentialKind::Fleet {
                self.history.serves_operators = true;
            }
        }

        if !self.history.serves_operators {
            let note = "Operators can't use Quartermaster's commands with their own credentials yet. To allow \
                 that, run `quartermaster site apply` once with offline/ in the site directory, or with \
                 --issuer.";
            self.notes.push(note.to_owned());
        }
        Ok(())
    }

    /// Whether provisioning.jwt has to name other brokers or another SRV domain than before.
    fn changes_provisioning_brokers(&self) -> bool {
        let has_other_brokers = self.applied_description.brokers != self.description.brokers;
        self.applied_description.srv_domain != self.description.srv_domain
            || (has_other_brokers && self.description.srv_domain.is_none())
    }

    const fn changes_upgrades(&self) -> bool {
        self.applied_description.upgrades != self.description.upgrades
    }

    /// Signs provisioning.jwt again if the change affects it. Its claim `cht` is the provisioning token. That
    /// is the secret which the provisioner must present to servers.
    fn update_provisioning_jwt(&mut self) -> Result<(), SiteError> {
        // The operator makes provisioning.jwt, so this can only remind them.
        if self.shared.has_foreign_provisioning_jwt {
            if self.changes_provisioning_brokers() {
                self.notes.push(
                    "Create a provisioning.jwt that lists the new brokers, and put it into your \
                     machine images."
                        .to_owned(),
                );
            }
            return Ok(());
        }

        let claims =
            self.files.get(PROVISIONING_JWT_FILE)?.and_then(|text| parse_provisioning(text.trim()).ok());
        let has_token = claims.as_ref().is_some_and(|claims| claims.token == *self.shared.token);
        let is_token_replaced = self.shared.token != self.applied_token;
        // The token differs although this command has not replaced it, so it was edited by hand.
        if claims.is_some() && !has_token && !is_token_replaced {
            let note = "Warning: the token in provisioner.yaml or its `token_file` differs from the token in the servers' \
                 provisioning.jwt. The servers can't be renewed unless `previous_token_file` has their token. \
                 Revert your edit, and use `quartermaster rotate token` to change the token.";
            self.notes.push(note.to_owned());
        }

        let claims_changed = self.changes_provisioning_brokers() || self.changes_upgrades();
        let needs_token = is_token_replaced && !has_token;
        if needs_token || claims_changed || self.needs_creating("image/provisioning", ["jwt"]) {
            self.make_provisioning_jwt()?;
        }
        Ok(())
    }

    /// Signs provisioning.jwt. What an operator has added to the previous one stays.
    pub(crate) fn make_provisioning_jwt(&mut self) -> Result<(), SiteError> {
        let key = self.provisioning_jwt_signing_key()?;
        let urls = self.description.urls(DEFAULT_NETWORK);
        let image = ImageToken {
            token: &self.shared.token,
            urls: &urls,
            is_protocol_2: self.description.uses_tokens(),
            is_upgradable: self.description.upgrades,
            extensions: None,
            facts: FACTS_FILES,
        };

        // It never expires, because a server with an expired one can't be renewed.
        let mut new = image.claims(token_terms(None)?);
        if let Some(domain) = &self.description.srv_domain {
            // Choria refuses a token with both the URLs of brokers (`chu`) and an SRV domain (`chsrv`).
            new.brokers.clear();
            new.srv_domain.clone_from(domain);
        }

        let public = VerifyKey::Ed25519(key.ed25519_public().unwrap_or_default());
        let previous = self.files.get(PROVISIONING_JWT_FILE)?.unwrap_or_default();
        if let Ok(mut previous_claims) = verify_provisioning(previous.trim(), &public, clock::now()) {
            if self.changes_provisioning_brokers() {
                previous_claims.brokers = new.brokers;
                previous_claims.srv_domain = new.srv_domain;
            }
            if self.changes_upgrades() {
                previous_claims.update = new.update;
            }
            previous_claims.token = new.token;
            previous_claims.standard = new.standard;
            new = previous_claims;
        }

        self.files.put_secret(PROVISIONING_JWT_FILE, sign_claims(&new, &key)?);
        Ok(())
    }

    /// The key that signs provisioning.jwt: the issuer, or a separate key in a network with certificates.
    fn provisioning_jwt_signing_key(&self) -> Result<SigningKey, SiteError> {
        const SEED: &str = "offline/image.seed";
        if self.description.uses_tokens() {
            return self.issuer();
        }

        let file = self.files.path(SEED);
        let key = keys::parse_seed(&read_offline_file(&self.files, SEED, "")?, &file)?;
        if key.ed25519_public().map(hex::encode).as_deref() != Some(self.shared.provisioning_jwt_key.trim()) {
            return Err(unusable(&file, "it is not the key that signed this network's provisioning.jwt"));
        }
        Ok(key)
    }
}

/// Whether the issuer itself has signed this client token. Only such a token may be signed again, so that a
/// changed one gains no permissions.
pub(super) fn has_signed(issuer: &SigningKey, token: &str) -> bool {
    let public = issuer.ed25519_public();
    let key = VerifyKey::Ed25519(public.unwrap_or_default());
    issuer_of_client(token, Some(&key)) == public
        && parse_client(token).is_ok_and(|claims| !claims.standard.is_chained())
}
