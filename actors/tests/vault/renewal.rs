//! Tests key files that are renewed while the vault is running.

use std::fs;

use quartermaster_actors::vault::{VaultEnvironment, VaultError, VaultHandle};
use quartermaster_proto::choria::envelope::Proof;
use quartermaster_proto::choria::sign::ed25519_verifies;

use crate::site::{KeyFolder, MEMBER, OTHER_MEMBER, RSA, certificate, client_token, public, vault};

async fn signer(vault: &VaultHandle) -> [u8; 32] {
    let Proof::V2 { signature, .. } = vault.sign_request(b"body".to_vec()).await.unwrap() else {
        panic!("another proof");
    };
    let by =
        [MEMBER, OTHER_MEMBER].into_iter().find(|seed| ed25519_verifies(&public(*seed), b"body", &signature));
    by.expect("signed by a known seed")
}

#[actix::test]
async fn renamed_files_are_read_again() {
    let site = KeyFolder::new();
    let vault = vault(site.issuer());
    assert_eq!(signer(&vault).await, MEMBER);
    site.put("seed", &hex::encode(OTHER_MEMBER));
    site.put("token", &client_token(OTHER_MEMBER, |_| {}));
    assert_eq!(signer(&vault).await, OTHER_MEMBER);
    assert_eq!(vault.caller().await.unwrap(), "member=3");
}

#[actix::test]
async fn a_partial_renewal_fails_and_a_complete_one_works() {
    let site = KeyFolder::new();
    let vault = vault(site.issuer());
    assert_eq!(signer(&vault).await, MEMBER);
    site.put("seed", &hex::encode(OTHER_MEMBER));
    let error = vault.sign_request(b"body".to_vec()).await.unwrap_err();
    assert!(matches!(error, VaultError::SeedMismatch { .. }));
    site.put("token", &client_token(OTHER_MEMBER, |_| {}));
    assert_eq!(signer(&vault).await, OTHER_MEMBER);
}

#[actix::test]
async fn a_deleted_file_is_an_error_until_it_exists_again() {
    let site = KeyFolder::new();
    let vault = vault(site.issuer());
    assert_eq!(signer(&vault).await, MEMBER);
    site.remove("seed");
    assert!(matches!(vault.sign_request(b"body".to_vec()).await, Err(VaultError::Read { .. })));
    site.put("seed", &hex::encode(MEMBER));
    assert_eq!(signer(&vault).await, MEMBER);
}

/// The new contents have the same length and are written within one tick of the file system's clock, so the
/// file's metadata doesn't change. Therefore a recently changed file is read every time.
#[actix::test]
async fn a_file_overwritten_in_place_is_read_again() {
    let site = KeyFolder::new();
    let vault = site.issuer().start_alone(VaultEnvironment::system());
    for seed in [OTHER_MEMBER, MEMBER, OTHER_MEMBER, MEMBER] {
        fs::write(site.path("seed"), hex::encode(seed)).unwrap();
        fs::write(site.path("token"), client_token(seed, |_| {})).unwrap();
        assert_eq!(signer(&vault).await, seed);
    }
}

#[actix::test]
async fn a_renewed_certificate_is_sent_with_the_next_request() {
    let site = KeyFolder::new();
    let vault = vault(site.x509());
    let sent = async || match vault.sign_request(b"body".to_vec()).await.unwrap() {
        Proof::V1 { certificate_pem, .. } => certificate_pem,
        other => panic!("{other:?}"),
    };
    let first = sent().await;
    let renewed = certificate("provisioner.mcollective", &RSA[0]);
    site.put("certificate.pem", &renewed);
    assert_ne!(first, renewed);
    assert_eq!(sent().await, renewed);
}
