//! Asks the PKI of Vault or OpenBao for certificates, and checks what comes back.

use std::path::PathBuf;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::certificate::{
    CERTIFICATE, CertificateFacts, armour, blocks, intermediates, leads_to,
};
use quartermaster_proto::helper::judge_certificate;
use quartermaster_runtime::section;
use quartermaster_vault_client::{HttpResponse, Method, VaultAccess, VaultAuth, VaultClient, error_text};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::IssuedCertificate;
use crate::vault::{VaultError, is_closed_to_others};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent requests.
const AT_ONCE: usize = 16;
/// Maximum length of a name in messages, in characters.
const MAX_SHOWN: usize = 120;

section! {
    #[derive(Debug)]
    pub struct VaultPki {
        /// Its address. `http://` is only allowed for this machine.
        address: String = String::new(), example "https://vault.example.net:8200";
        /// The path that signs with a role.
        path: String = String::new(), example "pki/sign/choria";
        /// File with a token that may update this path. It is read again when Vault refuses the token.
        token_file: PathBuf = PathBuf::new(), example "/etc/quartermaster/vault.token";
        /// File with the certificate authorities that verify Vault. Default: those of the system.
        ca: Option<PathBuf> = None, example "/etc/quartermaster/vault-ca.pem";
    }
}

impl VaultPki {
    pub(in crate::vault) fn client(&self) -> Result<VaultClient, VaultError> {
        let access = VaultAccess {
            address: self.address.clone(),
            path: self.path.trim_matches('/').to_owned(),
            auth: VaultAuth::Token { file: self.token_file.clone() },
            namespace: None,
            ca: self.ca.clone(),
            timeout: TIMEOUT,
            is_private: is_closed_to_others,
            needs_lookup: false,
        };
        VaultClient::new(access).map_err(VaultError::PkiSetup)
    }
}

pub(in crate::vault) struct RemoteCa {
    client: VaultClient,
    validity: Duration,
    places: Semaphore,
}

#[derive(Deserialize)]
pub(in crate::vault) struct RemoteAnswer {
    certificate: String,
    issuing_ca: String,
    #[serde(default)]
    ca_chain: Vec<String>,
}

impl RemoteCa {
    pub(super) const fn new(client: VaultClient, validity: Duration) -> Self {
        Self { client, validity, places: Semaphore::const_new(AT_ONCE) }
    }

    pub(in crate::vault) async fn sign(
        &self,
        name: &Identity,
        csr: &str,
    ) -> Result<RemoteAnswer, VaultError> {
        #[derive(Deserialize)]
        struct Envelope {
            data: RemoteAnswer,
        }
        let request =
            json!({"csr": csr, "common_name": name, "ttl": format!("{}s", self.validity.as_secs())});
        match self.post(&request).await? {
            (200, body) => match serde_json::from_slice(&body) {
                Ok(Envelope { data }) => Ok(data),
                Err(_) => Err(VaultError::PkiAnswer("the response is not that of a PKI".to_owned())),
            },
            (status, body) => Err(VaultError::PkiRefused { status, message: error_text(&body) }),
        }
    }

    /// Sends an empty request. If token, path and role are right, Vault only misses its content.
    pub(in crate::vault) async fn probe(&self) -> Result<(), VaultError> {
        let (status, body) = self.post(&json!({})).await?;
        let message = error_text(&body);
        if status == 400 && message.contains("csr") {
            Ok(())
        } else {
            Err(VaultError::PkiRefused { status, message })
        }
    }

    async fn post(&self, request: &Value) -> Result<HttpResponse, VaultError> {
        let _place = self.places.acquire().await;
        let (url, body) = (self.client.url(&[]), request.to_string().into());
        self.client.send(Method::Post, &url, Some(body)).await.map_err(VaultError::PkiRequest)
    }
}

impl RemoteAnswer {
    /// The certificate with its intermediates, if it is what was asked for and no more. `trusted` is the CA of choria.cfg.
    pub(super) fn checked(
        &self,
        name: &Identity,
        csr: &str,
        trusted: Option<String>,
        now: i64,
    ) -> Result<IssuedCertificate, String> {
        let above = if self.ca_chain.is_empty() { self.issuing_ca.clone() } else { self.ca_chain.join("\n") };
        let leaf = blocks(&self.certificate, CERTIFICATE).into_iter().next().unwrap_or_default();
        let facts = CertificateFacts::of(&leaf).ok_or("it is not a PEM certificate")?;
        let certificate = armour(&leaf) + &intermediates(&blocks(&above, CERTIFICATE));
        let ca = trusted.unwrap_or(above);
        if let Some(error) =
            judge_certificate(&certificate, &ca, Some(csr), name.as_str(), now).errors.into_iter().next()
        {
            return Err(error);
        }
        let mut names = std::iter::once(facts.common_name.as_deref().unwrap_or_default())
            .chain(facts.names.iter().map(String::as_str));
        if let Some(other) = names.find(|other| !other.eq_ignore_ascii_case(name.as_str())) {
            let other = escape_bounded(other, MAX_SHOWN);
            return Err(format!(
                "it has the name {other:?}: set `use_csr_common_name=false` and `use_csr_sans=false` in the role"
            ));
        }
        if facts.is_authority {
            return Err("it is that of a CA: use a path such as `pki/sign/ROLE`".to_owned());
        }
        if facts.is_for_brokers {
            return Err(
                "the server could pose as a broker with it: set `server_flag=false` in the role".to_owned()
            );
        }
        if !leads_to(&blocks(&certificate, CERTIFICATE), &blocks(&ca, CERTIFICATE), now) {
            return Err("it does not lead to the CA of choria.cfg: add Vault's root to the CA files of broker and choria.cfg".to_owned());
        }
        Ok(IssuedCertificate { certificate, ca })
    }
}
