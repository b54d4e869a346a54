//! Tests attestations that the real script has made with OpenSSH and OpenSSL.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{
    AdmissionFacts, AttestationError, FreshKey, InvitationDigest, MachineKey,
};
use serde_json::value::RawValue;

use crate::support::vector;

/// The public key of the first example of RFC 8032.
const FRESH: &str = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";
/// As `ssh-keygen -l` prints them.
const ED25519: &str = "SHA256:4jVqgSyGosnXHK3U8v/X8sOhLMNST5oprWTchmZS1Gg";
const ECDSA: &str = "SHA256:jcJ2m0yBsE6onIcW1jhuKVumOV0ADgN22E8CO9PEDTM";
const RSA: &str = "SHA256:X+EMv09v7mZ1fHCNhgAgqT8rP5SyUhxxKWigNwtfYAk";

fn fresh() -> FreshKey {
    FreshKey::of_ed25519(&hex::decode(FRESH).unwrap().try_into().unwrap())
}

fn verify(facts: &str, name: &str, fresh: &FreshKey) -> Result<String, AttestationError> {
    let mut inventory = RawValue::from_string(format!(r#"{{"facts":{facts}}}"#)).unwrap();
    let facts = AdmissionFacts::take_from(&mut inventory);
    facts.verify(&Identity::parse(name).unwrap(), fresh).map(|key| key.to_string())
}

#[test]
fn host_keys_have_the_fingerprints_of_openssh() {
    for (kind, expected) in [("ed25519", ED25519), ("rsa", RSA), ("ecdsa", ECDSA)] {
        for name in ["web1", "web1.example.net", "WEB1.example.net"] {
            let found = verify(&vector(&format!("evidence-{kind}.json")), name, &fresh());
            assert_eq!(found, Ok(expected.to_owned()), "{kind} {name}");
        }
    }
}

#[test]
fn attestation_is_only_good_for_its_key_and_name() {
    let other = FreshKey::of_ed25519(&[7; 32]);
    for kind in ["ed25519", "rsa", "ecdsa"] {
        let facts = vector(&format!("evidence-{kind}.json"));
        assert_eq!(verify(&facts, "web1", &other), Err(AttestationError::OtherKey));
        assert!(matches!(verify(&facts, "web", &fresh()), Err(AttestationError::OtherName(_))));

        let rekeyed = facts.replace(fresh().as_str(), other.as_str());
        assert_eq!(verify(&rekeyed, "web1", &other), Err(AttestationError::Signature));
        assert_eq!(
            verify(&facts.replace(" web1 ", " db1 "), "db1", &fresh()),
            Err(AttestationError::Signature)
        );
        assert_eq!(
            verify(&facts.replace(r#""ssh""#, r#""tpm""#), "web1", &fresh()),
            Err(AttestationError::Kind("tpm".to_owned()))
        );

        let long = facts.replace(" web1 ", &" web1".repeat(2000));
        assert_eq!(verify(&long, "web1", &fresh()), Err(AttestationError::Malformed));
    }

    assert_eq!(verify("{}", "web1", &fresh()), Err(AttestationError::Missing));
}

#[test]
fn the_invitation_leaves_the_facts() {
    let text = r#"{"facts":{"big":9223372036854775807123,"quartermaster_invitation":"abc"},"version":"1"}"#;
    let mut inventory = RawValue::from_string(text.to_owned()).unwrap();

    let facts = AdmissionFacts::take_from(&mut inventory);

    assert_eq!(inventory.get(), r#"{"facts":{"big":9223372036854775807123},"version":"1"}"#);
    // The example of FIPS 180.
    let digest = InvitationDigest::parse("ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    assert!(digest.is_some() && facts.invitation == digest);
}

#[test]
fn only_whole_fingerprints_are_keys() {
    assert!(MachineKey::parse(ED25519).is_some());
    for text in [
        "",
        "SHA256:",
        &ED25519[..40],
        &ED25519[7..],
        &format!("{ED25519}="),
        &format!("{ED25519}AAAA"),
        "(unreadable)",
    ] {
        assert_eq!(MachineKey::parse(text), None, "{text}");
    }
}
