//! The vault: the actor that reads private keys, tokens and passwords, and signs, encrypts and issues credentials for
//! the rest of the process. "Vault" with a capital letter is HashiCorp's, which this one can ask for certificates.
//!
//! Broker connections, provisioning attempts, preflight checks and fleet scans send requests through a
//! [`VaultHandle`]. [`VaultKeeper`] limits their number, and the work runs on the threads of `workers.rs`, so that no
//! actor waits for a signature or a disk. Files are read again when they change, so renewed credentials need no
//! restart. `examine_keys` finds problems with the files in advance, for `quartermaster check` and at startup.
//!
//! No other module reads signing keys, and no `Debug` output or error contains a key, a token or a password.
//!
//! Three kinds of method test signing without issuing anything to a server: `trial_*` return a test credential for the
//! caller to inspect, `probe_certificates` has HashiCorp Vault sign one, and `check_*_signer` only return success or
//! failure.

pub(crate) mod certificates;
mod error;
pub(crate) mod examine;
mod expiry;
mod files;
mod issued;
mod network;
pub(crate) mod networks;
mod presented;
mod server_tokens;
pub(crate) mod settings;
mod store;
pub(crate) mod throwaway;
mod tls;
mod verifier;
mod workers;

#[cfg(test)]
mod tests;

pub(crate) use self::certificates::{CA_CERTIFICATE, TrialCertificate};
pub use self::certificates::{
    CertificateSettings, IssuedCertificate, LocalCa, PkiReview, PkiWatch, VaultPki,
};
pub use self::examine::{examine_keys, examine_name};
pub use self::expiry::CredentialFile;
pub(crate) use self::expiry::latest_issuable_expiry;
pub(crate) use self::files::{Stamp, is_closed_to_others};
pub use self::network::KnownNetwork;
pub use self::networks::DeclaredNetworks;
pub use self::presented::PresentedCertificate;
pub(crate) use self::server_tokens::{PresentedToken, VerifiedServerToken};
pub use self::settings::VaultSettings;
pub(crate) use self::verifier::BrokerRefusal;
pub use self::verifier::LegacyNames;
pub use error::VaultError;
pub use examine::{VaultFault, VaultSeverity, examine_fleet, own_certificate};
pub use settings::{ClientTls, NoRandomness, PROVISIONER_USER, Security, TlsMode, VaultEnvironment};

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, ResponseFuture};
use quartermaster_common::supervise::{ChildSpec, ExitNotice, Liveness, RestartPolicy, Slot};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::envelope::Proof;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::choria::trust::ChainRefusal;
use secrecy::{ExposeSecret as _, SecretString};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use zeroize::Zeroizing;

use self::certificates::{Certifier, RemoteCa, Signing};
use self::store::Store;
use self::workers::Workers;

/// How long callers wait for a response. Many times what a full queue needs.
const ANSWER_DEADLINE: Duration = Duration::from_secs(20);

/// The name in the tokens and certificates that are only signed as a test. They never leave this process.
const TRIAL_NAME: &str = "rehearsal.invalid";

/// The credentials in a NATS CONNECT message. Missing fields are not sent.
#[derive(Clone, Default)]
pub struct Login {
    pub user: Option<String>,
    pub password: Option<SecretString>,
    /// The `auth_token` field. The client token in networks with an organization issuer.
    pub token: Option<SecretString>,
    /// The `jwt` field. The same token in networks with an organization issuer, or that of the NATS
    /// credentials.
    pub jwt: Option<SecretString>,
    /// The signature of the broker's nonce, 64 bytes.
    pub signature: Option<Vec<u8>>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("user", &self.user)
            .field("password", &self.password.is_some())
            .field("token", &self.token.is_some())
            .field("signature", &self.signature.is_some())
            .finish_non_exhaustive()
    }
}

/// A private key encrypted for one host.
#[derive(Clone)]
pub struct SealedKey {
    /// The encrypted PEM block: `key` of the `configure` action.
    pub pem: String,
    /// Our public key of the exchange, 64 hexadecimal digits: `ecdh_public` of the `configure` action.
    pub ecdh_public: String,
}

impl fmt::Debug for SealedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealedKey").field("ecdh_public", &self.ecdh_public).finish_non_exhaustive()
    }
}

/// A handle to the vault. Stays valid when the vault is restarted.
#[derive(Debug, Clone)]
pub struct VaultHandle {
    /// The address of the running actor, which is replaced when the actor restarts.
    slot: Slot<VaultKeeper>,
    sends_unsigned_requests: bool,
    previous_token: Arc<SecretString>,
    /// `server_jwt_validity`.
    pub(crate) token_validity: Duration,
    /// `certificates.validity`. `None` if we sign no certificates.
    pub(crate) certificate_validity: Option<Duration>,
}

impl VaultHandle {
    fn new(settings: &settings::VaultSettings) -> Self {
        let slot = Slot::new(settings.position, settings.queue.get());
        Self {
            slot,
            sends_unsigned_requests: settings.security == Security::Insecure,
            previous_token: Arc::new(settings.previous_token.clone()),
            token_validity: settings.server_jwt_validity,
            certificate_validity: settings.certificates.as_ref().map(|certificates| certificates.validity),
        }
    }

    pub const fn slot(&self) -> &Slot<VaultKeeper> {
        &self.slot
    }

    /// Runs `request` on a signing thread.
    async fn run_on_worker<T: Send + 'static>(
        &self,
        request: impl FnOnce(&Store) -> Result<T, VaultError> + Send + 'static,
    ) -> Result<T, VaultError> {
        self.slot
            .ask(VaultRequest(Box::new(request)), ANSWER_DEADLINE)
            .await
            .map_err(VaultError::Unanswered)?
    }

    /// Signs the body of a request. The request has to be sent with exactly these bytes.
    pub async fn sign_request(
        &self,
        body: impl Into<Zeroizing<Vec<u8>>> + Send,
    ) -> Result<Proof, VaultError> {
        if self.sends_unsigned_requests {
            // There is nothing to sign. Answering here avoids two thread switches per request.
            return Ok(Proof::Insecure);
        }

        let body = body.into();
        self.run_on_worker(move |store| store.sign_request(&body)).await
    }

    /// The credentials for the next connect. `nonce` is the broker's challenge.
    pub async fn login(&self, nonce: Option<Vec<u8>>) -> Result<Login, VaultError> {
        self.run_on_worker(move |store| store.login(nonce.as_deref())).await
    }

    /// The TLS configuration for the next connect, built from the current files. `None` if TLS is off.
    pub async fn tls_config(&self) -> Result<Option<Arc<rustls::ClientConfig>>, VaultError> {
        self.run_on_worker(Store::tls_config).await
    }

    /// Our caller id: `choria=<certname>` in protocol 1, `callerid` of the token in protocol 2.
    pub async fn caller(&self) -> Result<String, VaultError> {
        self.run_on_worker(Store::caller).await
    }

    /// The token that servers expect in every request. Secret.
    pub async fn provisioning_token(&self) -> Result<SecretString, VaultError> {
        self.run_on_worker(|store| Ok(store.provisioning_token())).await
    }

    /// The previous provisioning token, which some servers still expect after an operator has changed the token.
    pub(crate) fn previous_token(&self) -> Option<&SecretString> {
        let token: &SecretString = &self.previous_token;
        if token.expose_secret().is_empty() { None } else { Some(token) }
    }

    /// The certificates for the next connect. Fails if TLS could not be set up with them.
    pub(crate) async fn tls_certificates(&self) -> Result<tls::TlsCertificates, VaultError> {
        self.run_on_worker(Store::tls_certificates).await
    }

    /// Verifies a host's provisioning.jwt, the token of servers in provisioning mode, with the configured key.
    pub async fn verify_provisioning(
        &self,
        jwt: impl Into<String> + Send,
    ) -> Result<ProvisioningClaims, VaultError> {
        let jwt = jwt.into();
        self.run_on_worker(move |store| store.verify_provisioning(&jwt)).await
    }

    /// Verifies that the tokens of running servers were valid when they were issued. They may have expired
    /// since. Returns one result for each, in the same order.
    pub(crate) async fn verify_server_tokens(
        &self,
        shown: Arc<[PresentedToken]>,
    ) -> Result<Vec<Option<VerifiedServerToken>>, VaultError> {
        self.run_on_worker(move |store| store.verify_server_tokens(&shown)).await
    }

    /// Expiry of `jwt_signing_token`, the chain issuer token that lets us issue server tokens, in Unix seconds.
    pub async fn signer_expires(&self) -> Result<Option<i64>, VaultError> {
        self.run_on_worker(Store::signer_expires).await
    }

    /// Issues and records a server token. Logs a warning for the host if the validity had to be corrected.
    pub async fn issue_server_token(&self, order: ServerTokenOrder) -> Result<SecretString, VaultError> {
        let attempt_span = tracing::Span::current();
        self.run_on_worker(move |store| attempt_span.in_scope(|| store.issue_server_token(&order, None)))
            .await
    }

    /// Issues a token that expires at `until`, in Unix seconds, or with the signing token if that is earlier.
    ///
    /// A renewal rollback uses this, because its credentials must expire when the server's previous ones did.
    pub(crate) async fn issue_token_until(
        &self,
        order: ServerTokenOrder,
        until: i64,
    ) -> Result<SecretString, VaultError> {
        let order = ServerTokenOrder { exp: None, ..order };
        self.run_on_worker(move |store| store.issue_server_token(&order, Some(until))).await
    }

    /// Issues and records the certificate of a server. Nothing but the key is taken from `csr`, which is PEM.
    pub async fn certify(&self, name: Identity, csr: String) -> Result<IssuedCertificate, VaultError> {
        self.certify_or_refuse(name, csr, None).await?.map_err(|refusal| {
            let cause = rustls::OtherError(Arc::new(refusal));
            VaultError::Tls(rustls::CertificateError::Other(cause).into())
        })
    }

    /// Like [`Self::certify`]. The inner error says why the broker would refuse what the local CA has signed. `until`
    /// is the latest expiry, in Unix seconds.
    pub(crate) async fn certify_or_refuse(
        &self,
        name: Identity,
        csr: String,
        until: Option<i64>,
    ) -> Result<Result<IssuedCertificate, ChainRefusal>, VaultError> {
        let begin = {
            let name = name.clone();
            let csr = csr.clone();
            self.run_on_worker(move |store| store.certifier()?.begin_signing(&name, &csr, until))
        };
        let remote = match begin.await? {
            Signing::Done(issued) => return Ok(Ok(issued)),
            Signing::Refused(refusal) => return Ok(Err(refusal)),
            Signing::Remote(remote) => remote,
        };

        // Vault is asked from this task, so that no signing thread waits for the network.
        let answer = remote.sign(&name, &csr, until).await?;
        let signed_name = name.clone();
        let issued =
            self.run_on_worker(move |store| store.certifier()?.verify_and_log(&name, &csr, &answer)).await?;

        // A real certificate shows that Vault signs, so no test certificate is needed for a while.
        remote.note_issued(&signed_name);
        Ok(Ok(issued))
    }

    /// The client for HashiCorp Vault. `None` unless Vault signs the certificates.
    async fn remote_ca(&self) -> Result<Option<Arc<RemoteCa>>, VaultError> {
        self.run_on_worker(|store| store.certifier().map_or(Ok(None), Certifier::vault_client)).await
    }

    /// Checks that `certificates.vault`, if it is set, signs certificates now. No cached result counts, and no server
    /// gets a certificate.
    pub(crate) async fn probe_certificates(&self) -> Result<(), VaultError> {
        let Some(remote) = self.remote_ca().await? else { return Ok(()) };
        let limits = remote.limits(Duration::ZERO).await?;

        remote.try_any_name(&limits, Duration::ZERO).await?;
        Ok(())
    }

    /// Tests the signing key by issuing a token for a public key whose private key nobody has. The token is not
    /// recorded.
    pub(crate) async fn trial_token(&self) -> Result<SecretString, VaultError> {
        let order = ServerTokenOrder {
            identity: TRIAL_NAME.to_owned(),
            public_key: hex::encode(rand::random::<[u8; 32]>()),
            collectives: vec![TRIAL_NAME.to_owned()],
            ou: TRIAL_NAME.to_owned(),
            permissions: None,
            pub_subjects: Vec::new(),
            exp: None,
        };
        self.run_on_worker(move |store| Ok(store.sign_server_token(&order, None)?.jwt)).await
    }

    /// Tests a local CA by signing with it. If HashiCorp Vault signs, only its CAs are read; see
    /// [`TrialCertificate::ask_vault`].
    pub(crate) async fn trial_certificate(&self) -> Result<TrialCertificate, VaultError> {
        let mut vault = None;
        if let Some(remote) = self.remote_ca().await? {
            vault = Some((remote.limits(Duration::ZERO).await?, remote));
        }

        self.run_on_worker(move |store| store.certifier()?.try_signing(vault)).await
    }

    /// Checks that a server token could be signed. None is issued to a server.
    pub async fn check_token_signer(&self) -> Result<(), VaultError> {
        self.trial_token().await.map(drop)
    }

    /// Checks that a certificate could be signed. None is issued to a server.
    pub async fn check_certificate_signer(&self) -> Result<(), VaultError> {
        self.probe_certificates().await?;
        self.trial_certificate().await.map(drop)
    }

    /// Encrypts a private key (PEM) for the host with this public key (64 hexadecimal digits).
    pub async fn seal_private_key(
        &self,
        pem: SecretString,
        node_public: impl Into<String> + Send,
    ) -> Result<SealedKey, VaultError> {
        let node_public = node_public.into();
        self.run_on_worker(move |store| store.seal_private_key(&pem, &node_public)).await
    }
}

/// If requests wait and none finishes for this long, the threads count as stuck, for example because of a
/// failing disk.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Holds all private keys, tokens and passwords, and signs for the rest of the process.
pub struct VaultKeeper {
    workers: Workers,
    /// Each request that is waiting or in progress holds one permit.
    permits: Arc<Semaphore>,
    /// The number of all permits.
    queue: usize,
    last_progress: Rc<Cell<Instant>>,
    // Dropped with the actor, which tells the owner that it has ended.
    _notice: Option<ExitNotice>,
}

impl settings::VaultSettings {
    /// A supervised vault. It restarts without limit: the first time at once, then with backoff.
    pub fn supervised(self, environment: VaultEnvironment) -> (VaultHandle, ChildSpec<VaultKeeper>) {
        let handle = VaultHandle::new(&self);
        let child_spec =
            ChildSpec::new(handle.slot.clone(), RestartPolicy::standard().at_once(), move |notice| {
                VaultKeeper::new(self.clone(), environment.clone(), Some(notice))
            });
        (handle, child_spec)
    }

    /// Starts a vault without a supervisor on the current arbiter.
    pub fn start_alone(self, environment: VaultEnvironment) -> VaultHandle {
        let handle = VaultHandle::new(&self);
        handle.slot.set(VaultKeeper::new(self, environment, None).start());
        handle
    }
}

impl VaultKeeper {
    /// Creates the actor and its threads. `notice` tells its supervisor when it ends.
    fn new(
        settings: settings::VaultSettings,
        environment: VaultEnvironment,
        notice: Option<ExitNotice>,
    ) -> Self {
        let threads = settings.threads.get();
        let queue = settings.queue.get();
        let store = Arc::new(Store::new(settings, environment));

        let workers = Workers::start(threads, store);

        let last_progress = Rc::new(Cell::new(Instant::now()));
        let permits = Arc::new(Semaphore::new(queue.min(Semaphore::MAX_PERMITS)));
        Self { workers, permits, queue, last_progress, _notice: notice }
    }

    fn liveness(&self) -> Liveness {
        let busy = self.queue.saturating_sub(self.permits.available_permits());
        let idle = self.last_progress.get().elapsed();
        if busy > 0 && idle > STALLED_AFTER {
            return Liveness::Stalled(format!(
                "{busy} signing or verification requests are waiting, and none has finished for {} s",
                idle.as_secs()
            ));
        }
        Liveness::Alive
    }
}

impl Actor for VaultKeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(self.queue);
    }
}

quartermaster_common::supervised!(VaultKeeper, |me| me.liveness());

/// A function that runs on a signing thread. It may read files and compute signatures.
type VaultWork<T> = Box<dyn FnOnce(&Store) -> Result<T, VaultError> + Send>;

struct VaultRequest<T>(VaultWork<T>);

impl<T: Send + 'static> Message for VaultRequest<T> {
    type Result = Result<T, VaultError>;
}

impl<T: Send + 'static> Handler<VaultRequest<T>> for VaultKeeper {
    type Result = ResponseFuture<Result<T, VaultError>>;

    fn handle(&mut self, request: VaultRequest<T>, _: &mut Self::Context) -> Self::Result {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            let queue = self.queue;
            return Box::pin(async move { Err(VaultError::Busy { queue }) });
        };

        // The time without requests must not count as a stall.
        let was_idle = self.permits.available_permits() + 1 == self.queue;
        if was_idle {
            self.last_progress.set(Instant::now());
        }

        let last_progress = Rc::clone(&self.last_progress);
        let answer = self.workers.run(request);
        Box::pin(async move {
            let answer = answer.await;
            last_progress.set(Instant::now());
            drop(permit);
            answer
        })
    }
}
