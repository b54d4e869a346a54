//! Creates and loads the keys of a network.

use std::path::Path;
use std::time::Duration;

use quartermaster_proto::choria::authority::{Authority, CertificateTerms};
use quartermaster_proto::choria::network::TokenTerms;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_runtime::clock;
use quartermaster_runtime::text::causes;
use zeroize::Zeroizing;

use super::InitError;
use super::files::{NewFiles, read, unusable};

fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, InitError> {
    let mut bytes = Zeroizing::new([0; N]);
    aws_lc_rs::rand::fill(bytes.as_mut_slice()).map_err(|_| InitError::Randomness)?;
    Ok(bytes)
}

pub(super) fn password() -> Result<Zeroizing<String>, InitError> {
    Ok(Zeroizing::new(hex::encode(random::<24>()?.as_slice())))
}

/// Creates an Ed25519 key, and adds its file `NAME.seed`.
pub(super) fn seed(name: &str, files: &mut NewFiles) -> Result<SigningKey, InitError> {
    let seed = random()?;
    files.secret(format!("{name}.seed"), hex::encode(seed.as_slice()));
    Ok(SigningKey::from_seed(&seed))
}

fn seconds(validity: Duration) -> i64 {
    i64::try_from(validity.as_secs()).unwrap_or(i64::MAX)
}

pub(super) fn token_terms(validity: Option<Duration>) -> Result<TokenTerms, InitError> {
    Ok(TokenTerms { now: clock::now(), seconds: validity.map(seconds), random: *random()? })
}

pub(super) fn certificate_terms(validity: Duration) -> Result<CertificateTerms, InitError> {
    Ok(CertificateTerms { now: clock::now(), seconds: seconds(validity), random: *random()? })
}

pub(super) fn load_issuer(file: &Path) -> Result<SigningKey, InitError> {
    let key = SigningKey::from_text(&read(file)?).ok().filter(|key| key.ed25519_public().is_some());
    let key = key.ok_or_else(|| unusable(file, "an issuer's seed has 64 hexadecimal digits"))?;
    // A public key has the same form.
    if file.extension().is_some_and(|ending| ending == "public") {
        return Err(unusable(file, "this is the issuer's public key; use its seed"));
    }
    Ok(key)
}

/// Returns the CA and the text of its key.
pub(super) fn load_authority(
    file: &Path,
    key: Option<&Path>,
) -> Result<(Authority, Zeroizing<String>), InitError> {
    let beside = file.with_extension("key");
    let key = read(key.unwrap_or(if beside.exists() { &beside } else { file }))?;
    let authority =
        Authority::from_pem(&read(file)?, &key).map_err(|error| unusable(file, causes(&error)))?;
    Ok((authority, key))
}
