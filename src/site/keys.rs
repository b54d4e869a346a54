//! Creates and loads the keys of a network.
//!
//! Seeds are private Ed25519 keys in hexadecimal. The signing code has no clock and no source of randomness,
//! so it gets both from here, as *terms*.

use std::path::Path;
use std::time::Duration;

use quartermaster_common::clock;
use quartermaster_common::text::causes;
use quartermaster_proto::choria::authority::{Authority, CertificateTerms};
use quartermaster_proto::choria::network::TokenTerms;
use quartermaster_proto::choria::sign::SigningKey;
use zeroize::Zeroizing;

use super::SiteError;
use super::files::{Files, read, read_lossy, unusable};

pub(crate) const ROOT_NAME: &str = "Quartermaster root CA";
pub(crate) const ROOT_VALIDITY: Duration = Duration::from_hours(20 * 365 * 24);
pub(crate) const SIGNER_NAME: &str = "Quartermaster server CA";

fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, SiteError> {
    let mut bytes = Zeroizing::new([0; N]);
    aws_lc_rs::rand::fill(bytes.as_mut_slice()).map_err(|_| SiteError::Randomness)?;
    Ok(bytes)
}

pub(crate) fn random_password() -> Result<Zeroizing<String>, SiteError> {
    Ok(Zeroizing::new(hex::encode(random::<24>()?.as_slice())))
}

/// Creates the key with which an operator's commands are encrypted.
pub(super) fn random_control_key() -> Result<Zeroizing<String>, SiteError> {
    Ok(Zeroizing::new(hex::encode(random::<32>()?.as_slice())))
}

/// Creates an Ed25519 key, and adds its file `NAME.seed`.
pub(crate) fn create_seed(name: &str, files: &mut Files) -> Result<SigningKey, SiteError> {
    let seed = random()?;
    files.put_secret(format!("{name}.seed"), hex::encode(seed.as_slice()));
    Ok(SigningKey::from_seed(&seed))
}

fn seconds(validity: Duration) -> i64 {
    i64::try_from(validity.as_secs()).unwrap_or(i64::MAX)
}

/// The terms of a token that is valid from now. Without `validity`, it never expires.
pub(crate) fn token_terms(validity: Option<Duration>) -> Result<TokenTerms, SiteError> {
    Ok(TokenTerms { now: clock::now(), seconds: validity.map(seconds), random: *random()? })
}

pub(crate) fn certificate_terms(validity: Duration) -> Result<CertificateTerms, SiteError> {
    Ok(CertificateTerms { now: clock::now(), seconds: seconds(validity), random: *random()? })
}

pub(crate) fn load_issuer(file: &Path) -> Result<SigningKey, SiteError> {
    parse_seed(&read(file)?, file)
}

/// Parses a seed that was read from `file`.
pub(super) fn parse_seed(text: &str, file: &Path) -> Result<SigningKey, SiteError> {
    let key = SigningKey::from_text(text).ok().filter(|key| key.ed25519_public().is_some());
    let key = key.ok_or_else(|| {
        unusable(file, "it is not an Ed25519 seed, which consists of 64 hexadecimal digits")
    })?;

    // A public key has the same form as a seed, so only the name of the file can tell them apart.
    if file.extension().is_some_and(|ending| ending == "public") {
        return Err(unusable(file, "this is the issuer's public key; use the file with the issuer's seed"));
    }
    Ok(key)
}

/// Returns the CA and the text of its key. By default, the key is in the `.key` file beside the certificate,
/// or else in the same file.
pub(crate) fn load_authority(
    file: &Path,
    key: Option<&Path>,
) -> Result<(Authority, Zeroizing<String>), SiteError> {
    let beside = file.with_extension("key");
    let key_file = match key {
        Some(given) => given,
        None if beside.exists() => beside.as_path(),
        None => file,
    };

    let key = read_lossy(key_file)?;
    let authority =
        Authority::from_pem(&read_lossy(file)?, &key).map_err(|error| unusable(file, causes(&error)))?;
    Ok((authority, key))
}
