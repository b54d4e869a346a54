//! Credentials of an account: a seed, alone or with its JWT in a NATS credentials file.
//!
//! In a mesh with its own CA, and on a machine that has joined, the file has further lines after the standard
//! blocks.

use std::fmt;
use std::path::{Path, PathBuf};

use async_nats::{Auth, AuthError};
use nkeys::KeyPair;
use quartermaster_common::file::{SMALL_FILE, read_any_text};
use zeroize::Zeroizing;

use super::BrokerCa;
use crate::signer::{SigningNkey, TLS_SEED, find_seed};

/// Largest credentials file, in bytes.
// limit: certificates, keys, tokens, credentials: {bytes} for a credentials file of the mesh
const MAX_FILE: usize = 64 * 1024;
/// Prefixes of the additional lines on a machine that has joined.
const JOIN_JWT: &str = "join-login: ";
const VAULT_KEY: &str = "vault-key: ";
/// Prefix of the line with the brokers' CA.
const BROKER_CA: &str = "broker-ca: ";

/// Why credentials can't be used. It never contains the content of the file.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("failed to read the credentials file {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("the credentials file {} does not contain a user NKey seed", path.display())]
    NoSeed { path: PathBuf },
    #[error("the line `broker-ca` of the credentials file {} is damaged: copy the file again", path.display())]
    DamagedCa { path: PathBuf },
}

/// Credentials for the broker. The seed is zeroed when dropped and never printed.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) jwt: Option<String>,
    seed: Zeroizing<String>,
    /// On a machine that has joined: the JWT that all machines share, to renew an expired JWT.
    pub(crate) join_jwt: Option<String>,
    /// For the client of such a machine: the key that signs its requests to the vault.
    pub(crate) vault_key: Option<SigningNkey>,
    /// If set, these credentials are only sent to a broker with a certificate from this CA.
    pub(crate) broker_ca: Option<BrokerCa>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Credentials([redacted])")
    }
}

impl Credentials {
    pub fn read(path: &Path) -> Result<Self, CredentialsError> {
        let text = read_any_text(path, SMALL_FILE)
            .map_err(|source| CredentialsError::Read { path: path.to_owned(), source })?;
        Self::parse(text.as_bytes()).ok_or_else(|| match path.to_owned() {
            path if text.contains(BROKER_CA) && SigningNkey::parse(&text).is_some() => {
                CredentialsError::DamagedCa { path }
            }
            path => CredentialsError::NoSeed { path },
        })
    }

    pub fn new(key: &SigningNkey, jwt: String) -> Self {
        Self { jwt: Some(jwt), ..Self::of_key(key) }
    }

    /// Credentials for a broker with a fixed list of users.
    pub(crate) fn of_key(key: &SigningNkey) -> Self {
        Self { jwt: None, seed: key.text(), join_jwt: None, vault_key: None, broker_ca: None }
    }

    #[must_use]
    pub fn trusting(self, broker_ca: Option<&BrokerCa>) -> Self {
        Self { broker_ca: broker_ca.cloned(), ..self }
    }

    pub(crate) fn public_key(&self) -> String {
        KeyPair::from_seed(&self.seed).map_or_default(|pair| pair.public_key())
    }

    /// Encodes a credentials file that other NATS clients can read, too.
    pub(crate) fn encode(&self) -> Zeroizing<String> {
        let vault_key = self.vault_key.as_ref().map(SigningNkey::text);
        let broker_ca = self.broker_ca.as_ref().map(BrokerCa::to_string);
        let mut parts = match &self.jwt {
            Some(jwt) => vec![
                "-----BEGIN NATS USER JWT-----\n",
                jwt,
                "\n------END NATS USER JWT------\n\n-----BEGIN USER NKEY SEED-----\n",
                &self.seed,
                "\n------END USER NKEY SEED------\n",
            ],
            None if broker_ca.is_some() => vec![TLS_SEED, self.seed.as_str(), "\n"],
            None => vec![self.seed.as_str(), "\n"],
        };

        if let Some(ca) = &broker_ca {
            parts.extend([BROKER_CA, ca.as_str(), "\n"]);
        }
        if let Some(jwt) = &self.join_jwt {
            parts.extend([JOIN_JWT, jwt.as_str(), "\n"]);
        }
        if let Some(key) = &vault_key {
            parts.extend([VAULT_KEY, key.as_str(), "\n"]);
        }
        Zeroizing::new(parts.concat())
    }

    /// Returns `None` unless the text has a valid seed of a user. Such a seed begins with `SU`, and a JWT
    /// with `ey`.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= MAX_FILE)?;

        let seed = find_seed(text)?;
        KeyPair::from_seed(seed).ok()?;

        let jwt = text
            .lines()
            .skip_while(|line| !line.contains("BEGIN NATS USER JWT"))
            .map(str::trim)
            .find(|line| line.starts_with("ey"))
            .map(str::to_owned);

        let line = |prefix| text.lines().find_map(|line| line.strip_prefix(prefix));
        Some(Self {
            jwt,
            seed: Zeroizing::new(seed.to_owned()),
            join_jwt: line(JOIN_JWT).map(str::to_owned),
            vault_key: line(VAULT_KEY).and_then(SigningNkey::parse),
            broker_ca: line(BROKER_CA).map(str::parse).transpose().ok()?,
        })
    }

    /// Signs the broker's nonce.
    pub(super) fn authenticate(&self, nonce: &[u8]) -> Result<Auth, AuthError> {
        let pair =
            KeyPair::from_seed(&self.seed).map_err(|_| AuthError::new("the NKey seed is not valid"))?;
        let signature = pair.sign(nonce).map_err(|_| AuthError::new("could not sign the nonce"))?;

        let mut auth = Auth::new();
        auth.signature = Some(signature);
        match &self.jwt {
            Some(jwt) => auth.jwt = Some(jwt.clone()),
            // A broker with a fixed list of users knows them by their public keys.
            None => auth.nkey = Some(pair.public_key()),
        }
        Ok(auth)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_seed_is_read_alone_or_with_its_jwt() {
        let seed = KeyPair::new_user().seed().unwrap();
        let alone = Credentials::parse(format!("{seed}\n").as_bytes()).unwrap();
        assert!(alone.jwt.is_none() && alone.authenticate(b"nonce").unwrap().nkey.is_some());
        let creds = format!(
            "-----BEGIN NATS USER JWT-----\neyJ0.x.y\n------END NATS USER JWT------\n\n-----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        );
        let both = Credentials::parse(creds.as_bytes()).unwrap();
        let login = both.authenticate(b"nonce").unwrap();
        assert_eq!((login.jwt.as_deref(), login.nkey), (Some("eyJ0.x.y"), None));
        assert!(!format!("{both:?}").contains(&seed));
    }

    #[test]
    fn what_holds_no_seed_of_a_user_is_refused() {
        let account = KeyPair::new_account().seed().unwrap();
        for text in ["", "SUxxx", "ey", &account] {
            assert!(Credentials::parse(text.as_bytes()).is_none(), "{text}");
        }
        assert!(matches!(
            Credentials::read(Path::new("/does/not/exist")),
            Err(CredentialsError::Read { .. })
        ));
    }

    #[test]
    fn a_public_key_is_written_as_the_wire_reads_it() {
        use quartermaster_mesh_proto::nkey::PublicNkey;
        use quartermaster_mesh_proto::signature::{header, signed_text, verify};
        let pair = KeyPair::new_user();
        let key: PublicNkey = pair.public_key().parse().unwrap();
        assert_eq!(key.to_string(), pair.public_key());
        let signature = pair.sign(signed_text(7, "a.b", b"body").as_bytes()).unwrap();
        let header = header(&key, 7, &signature.try_into().unwrap());
        assert_eq!(verify(Some(&header), &[key], "a.b", b"body"), Ok(7));
        for other in
            [KeyPair::new_account(), KeyPair::new_operator(), KeyPair::new_server(), KeyPair::new_cluster()]
        {
            assert_eq!(
                other.public_key().parse::<PublicNkey>().map(|key| key.to_string()),
                Ok(other.public_key())
            );
        }
        assert!(pair.seed().unwrap().parse::<PublicNkey>().is_err());
    }
}
