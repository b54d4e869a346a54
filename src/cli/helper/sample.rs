//! Creates realistic input for `helper test`, with newly generated keys.
//!
//! It stands for what the daemon fetches from a server. Features add parts to it: `pki` a certificate request,
//! `ed25519` a public key, `jwt` the claims of provisioning.jwt, and `admission` its SSH host key. On a site of
//! `init`, the claims are those of its own provisioning.jwt.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use quartermaster_actors::host::Features;
use quartermaster_common::file::{SMALL_FILE, decode, read_bytes};
use quartermaster_kit::json;
use quartermaster_proto::choria::attestation::MachineKey;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::throwaway::{ThrowawayError, ThrowawayKey, throwaway_ed25519};
use quartermaster_proto::choria::token::{ProvisioningClaims, parse_provisioning};
use quartermaster_proto::helper::{HelperInput, VerifiedMachine};
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};

use crate::config::PROVISIONER_YAML;
use crate::site::PROVISIONING_JWT_FILE;

/// The directory for the sample server's TLS files.
const SSLDIR: &str = "/etc/choria/ssl";
/// The directory for its Ed25519 seed.
const SEED_DIRECTORY: &str = "/etc/choria";
const HOST_KEY: &str = "SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU";
const DAY: i64 = 24 * 60 * 60;

#[derive(Debug, thiserror::Error)]
pub(super) enum SampleError {
    #[error(transparent)]
    Key(#[from] ThrowawayError),
    #[error("failed to generate the helper input for the sample server")]
    Json(#[from] serde_json::Error),
    #[error("failed to sort the sample server's inventory")]
    Inventory(#[from] json::JsonError),
    #[error("cannot read the sample server's claims from {}", .file.display())]
    Image { file: PathBuf, source: io::Error },
}

/// The claims of the site's provisioning.jwt, if this configuration is in a site directory that has one.
pub(crate) fn claims_of_site(yaml: &Path) -> Result<Option<ProvisioningClaims>, SampleError> {
    let Some(site) = yaml.ancestors().nth(2).filter(|_| yaml.ends_with(PROVISIONER_YAML)) else {
        return Ok(None);
    };
    let file = site.join(PROVISIONING_JWT_FILE);

    let claims = read_bytes(&file, SMALL_FILE).and_then(|bytes| {
        let text = decode(&bytes).map_err(io::Error::other)?;
        parse_provisioning(text.trim()).map_err(io::Error::other)
    });
    match claims {
        Ok(claims) => Ok(Some(claims)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SampleError::Image { file, source }),
    }
}

/// Creates the helper's input for a server with this name, with the parts that the enabled features add.
/// `now` is in Unix seconds.
pub(crate) fn input(
    identity: &Identity,
    features: Features,
    token: &str,
    own_claims: Option<&ProvisioningClaims>,
    now: i64,
) -> Result<HelperInput, SampleError> {
    let mut input = HelperInput::example(features);
    input.identity = identity.to_string();
    if features.pki {
        input.csr = Some(ThrowawayKey::generate()?.request(&[identity.to_string()], SSLDIR)?);
    }
    input.ed25519_pubkey = features.ed25519.then(|| throwaway_ed25519(SEED_DIRECTORY)).transpose()?;
    input.inventory = inventory(own_claims.map_or(features.upgrades, |claims| claims.update))?;
    input.jwt = match own_claims {
        _ if !features.jwt => None,
        Some(claims) => Some(to_raw_value(claims)?),
        None => Some(claims(features, token, now)?),
    };
    input.machine =
        features.admission.then(|| VerifiedMachine::new(MachineKey::parse(HOST_KEY), BTreeMap::new()));
    Ok(input)
}

fn inventory(is_upgradable: bool) -> Result<String, SampleError> {
    let inventory = json!({
        "agents": ["choria_provision", "choria_util", "discovery", "rpcutil"],
        "classes": [],
        "collectives": ["provisioning"],
        "data_plugins": [],
        "facts": {
            "architecture": "x86_64",
            "cores": 4,
            // Exceeds the integers that a float can represent exactly.
            "disk_bytes": 9_223_372_036_854_775_807_i64,
            "memory_bytes": 16_777_216_000_i64,
            "os": {"family": "debian", "release": "13"},
            "role": "web",
            "virtual": true,
        },
        "machines": [],
        "main_collective": "provisioning",
        "upgradable": is_upgradable,
        "version": "0.29.4",
    });
    Ok(json::sorted(&inventory.to_string())?)
}

/// The claims of the server's provisioning.jwt, in the order used by the Choria Provisioner.
fn claims(features: Features, token: &str, now: i64) -> Result<Box<RawValue>, SampleError> {
    #[derive(serde::Serialize)]
    struct Claims<'a> {
        /// The provisioning token.
        cht: &'a str,
        /// Whether protocol security is on.
        chs: bool,
        /// The URLs of the brokers.
        chu: &'a str,
        /// Whether the server enters provisioning mode by default.
        chpd: bool,
        extensions: serde_json::Value,
        ou: &'a str,
        /// Whether the server uses version 2 of Choria's protocol.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        v2: bool,
        /// Whether its software may be updated.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        update: bool,
        purpose: &'a str,
        iss: &'a str,
        sub: &'a str,
        exp: i64,
        nbf: i64,
        iat: i64,
        jti: &'a str,
    }

    Ok(to_raw_value(&Claims {
        cht: token,
        chs: false,
        chu: "nats://broker.example.net:4222",
        chpd: true,
        extensions: json!({"rack": "r1"}),
        ou: "choria",
        v2: features.ed25519,
        update: features.upgrades,
        purpose: "choria_provisioning",
        iss: "sample",
        sub: "choria_provisioning",
        exp: now + 365 * DAY,
        nbf: now - DAY,
        iat: now - DAY,
        jti: "3MnBtJVbpinuJLLeB771eE2ldHc",
    })?)
}
