//! Tests a vault that is overloaded, panics, stops, hangs or blocks its thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use quartermaster_actors::vault::{NoRandomness, VaultEnvironment, VaultError, VaultHandle, VaultSettings};
use quartermaster_common::supervise::{
    Ending, Force, Supervisor, SupervisorSettings, release_blocked_threads,
};
use quartermaster_proto::choria::ecdh::KeyPair;
use secrecy::SecretString;

use crate::site::{KeyFolder, RSA, chain, environment};

async fn seal(vault: &VaultHandle) -> Result<(), VaultError> {
    let host = KeyPair::generate([9; 32]).public_hex();
    vault.seal_private_key(SecretString::from(RSA[1].serialize_pem()), host).await.map(drop)
}

fn narrow(threads: usize, queue: usize) -> VaultSettings {
    let mut settings = KeyFolder::new().plain();
    settings.threads = threads.try_into().unwrap();
    settings.queue = queue.try_into().unwrap();
    settings
}

#[actix::test]
async fn a_full_vault_rejects_requests_until_there_is_room() {
    let (entered, arrivals) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let blocking = environment().with_random(move |_| {
        let _ = entered.send(());
        // Ends when the test drops the other end.
        let _ = released.lock().unwrap().recv();
        Ok(())
    });
    let vault = narrow(1, 2).start_alone(blocking);
    let waiting: Vec<_> = (0..2)
        .map(|_| {
            let vault = vault.clone();
            actix_rt::spawn(async move { seal(&vault).await })
        })
        .collect();
    tokio::task::spawn_blocking(move || arrivals.recv().unwrap()).await.unwrap();
    tokio::task::yield_now().await;
    let refused = vault.provisioning_token().await.unwrap_err();
    assert!(matches!(&refused, VaultError::Unanswered(_) | VaultError::Busy { queue: 2 }), "{refused}");
    assert!(
        chain(&refused).contains("too many requests are waiting for the internal component vault"),
        "{}",
        chain(&refused)
    );
    drop(release);
    for work in waiting {
        work.await.unwrap().unwrap();
    }
    assert!(vault.provisioning_token().await.is_ok());
}

#[actix::test]
async fn a_panic_only_affects_its_request_and_keeps_the_thread() {
    let healed = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&healed);
    let faulty = environment().with_random(move |bytes| {
        assert!(seen.load(Ordering::Relaxed), "a fault in the vault");
        bytes.fill(4);
        Ok(())
    });
    let vault = narrow(1, 8).start_alone(faulty);
    for _ in 0..3 {
        assert!(matches!(seal(&vault).await, Err(VaultError::Panicked)));
    }
    healed.store(true, Ordering::Relaxed);
    assert!(seal(&vault).await.is_ok());
}

#[actix::test]
async fn without_randomness_nothing_is_sealed() {
    let vault = narrow(1, 8).start_alone(environment().with_random(|_| Err(NoRandomness)));
    assert!(matches!(seal(&vault).await, Err(VaultError::Randomness(NoRandomness))));
}

#[actix::test]
async fn requests_fail_at_once_without_a_vault() {
    let (handle, _owned) = narrow(1, 8).supervised(VaultEnvironment::system());
    let error = handle.caller().await.unwrap_err();
    assert_eq!(
        chain(&error),
        "the internal key manager did not respond: the internal component vault is not running"
    );
}

#[actix::test]
async fn the_vault_is_restarted_after_every_kind_of_end() {
    let (handle, owned) = narrow(2, 8).supervised(environment());
    let settings = SupervisorSettings {
        ping_every: Duration::from_millis(20),
        stuck_after: Duration::from_secs(3),
        restarts_at_once: 1,
    };
    let supervisor = Supervisor::launch(settings, vec![Box::new(owned)], Arc::new(|_| {}));
    let soon = Duration::from_secs(20);
    for ending in Ending::ALL {
        assert!(handle.slot().up(soon).await);
        assert!(seal(&handle).await.is_ok());
        let before = handle.slot().addr().unwrap();
        before.do_send(Force(ending));
        // Wait for the supervisor's states instead of a fixed time.
        let mut states = supervisor.subscribe();
        let replaced = async {
            while handle.slot().addr().is_none_or(|now| now == before) {
                states.changed().await.unwrap();
            }
        };
        tokio::time::timeout(soon, replaced).await.unwrap_or_else(|_| panic!("{ending:?}: never replaced"));
        if ending == Ending::BlockThread {
            release_blocked_threads();
        }
    }
    assert!(seal(&handle).await.is_ok());
    supervisor.stop(soon).await;
}
