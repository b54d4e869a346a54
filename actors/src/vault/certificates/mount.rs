//! Reads the role and the CAs from HashiCorp Vault, so that `remote.rs` knows which certificates it can request.
//!
//! `certificates.vault.path` is `MOUNT/sign/ROLE` or `MOUNT/issuer/ISSUER/sign/ROLE`. The *role* says what may be
//! signed, and an *issuer* is a CA. Issuers are public, but reading a role needs a permission that our token may
//! lack. What Vault doesn't show is left unknown, and is not an error.

use std::collections::BTreeMap;

use quartermaster_vault_client::{RequestError, VaultClient};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use url::Url;

use super::limits::{CaLimits, PossibleIssuer};
use crate::digest::short_digest;

/// If the mount has more CAs with a key than this, none is read and the limits stay unknown.
const MAX_ISSUERS: usize = 16;

/// The parts of `certificates.vault.path`.
pub(super) struct PkiMount {
    mount: String,
    issuer: Option<String>,
    role: String,
}

#[derive(Deserialize)]
pub(super) struct VaultReply<T> {
    pub data: T,
}

#[derive(Deserialize)]
struct IssuerList {
    key_info: BTreeMap<String, ListedIssuer>,
}

#[derive(Deserialize)]
struct ListedIssuer {
    /// Empty if Vault only has the issuer's certificate.
    key_id: Option<String>,
}

#[derive(Deserialize)]
struct IssuerChain {
    /// The chain begins with the issuer's own certificate.
    ca_chain: Vec<String>,
}

impl PkiMount {
    /// `None` unless `path` signs with a role.
    pub(super) fn of(path: &str) -> Option<Self> {
        let parts: Vec<_> = path.trim_matches('/').split('/').collect();
        let (mount, issuer, role) = match parts.as_slice() {
            [mount @ .., "issuer", issuer, "sign", role] if !mount.is_empty() => {
                (mount, Some(*issuer), *role)
            }
            [mount @ .., "sign", role] => (mount, None, *role),
            _ => return None,
        };
        Some(Self { mount: mount.join("/"), issuer: issuer.map(str::to_owned), role: role.to_owned() })
    }

    fn role_path(&self) -> String {
        format!("{}/roles/{}", self.mount, self.role)
    }

    /// Reads the role and the CAs that may sign. `trusted` is the CA that our own broker connection trusts, in PEM.
    /// Without it, each chain is its own root.
    pub(super) async fn read_limits(
        &self,
        client: &VaultClient,
        trusted: Option<&str>,
        now: i64,
    ) -> Result<CaLimits, RequestError> {
        let role: Value = read(client, &client.api_url(&[&self.role_path()])).await?.unwrap_or_default();
        let allowed_domains =
            role.get("allowed_domains").and_then(|list| Vec::deserialize(list).ok()).unwrap_or_default();

        // Unless the path or the role names the issuer, any that has a key may be the one.
        let names = match self.issuer.as_deref().or_else(|| role.get("issuer_ref")?.as_str()) {
            Some(name) => vec![name.to_owned()],
            None => self.issuers_with_key(client).await?,
        };

        let mut digest_input = role.to_string();
        let mut possible_issuers = Vec::new();
        for name in names {
            let url = client.api_url(&[&self.mount, "issuer", &name, "json"]);
            let Some(IssuerChain { ca_chain }) = read(client, &url).await? else {
                // This unreadable CA may be the one that signs, so the limits of the others are not certain.
                possible_issuers.clear();
                break;
            };

            let chain = ca_chain.join("\n");
            // The role may add an X.509 certificate policy, so a chain that requires one is not ruled out.
            possible_issuers.extend(PossibleIssuer::new(&chain, trusted.unwrap_or(&chain), true, now));
            digest_input.push_str(&chain);
        }
        Ok(CaLimits {
            config_digest: short_digest(digest_input.as_bytes()),
            allowed_domains,
            possible_issuers,
        })
    }

    /// The IDs of the mount's CAs that have a private key, and so can sign. Empty if they can't be listed, or are too
    /// many.
    async fn issuers_with_key(&self, client: &VaultClient) -> Result<Vec<String>, RequestError> {
        let mut url = client.api_url(&[&self.mount, "issuers"]);
        url.set_query(Some("list=true"));
        let Some(IssuerList { mut key_info }) = read(client, &url).await? else { return Ok(Vec::new()) };

        key_info.retain(|_, issuer| issuer.key_id.as_deref() != Some(""));
        if key_info.len() > MAX_ISSUERS {
            return Ok(Vec::new());
        }
        Ok(key_info.into_keys().collect())
    }
}

/// Reads one API path. `None` if it is missing, forbidden to our token, or not understood.
async fn read<T: DeserializeOwned>(client: &VaultClient, url: &Url) -> Result<Option<T>, RequestError> {
    let (status, body) = client.get_if_allowed(url).await?;
    if status != 200 {
        return Ok(None);
    }

    Ok(serde_json::from_slice::<VaultReply<T>>(&body).ok().map(|reply| reply.data))
}
