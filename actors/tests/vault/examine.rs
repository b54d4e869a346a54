//! Tests the checks of a site's key and certificate files.

use quartermaster_actors::vault::{
    ClientTls, Security, TlsMode, VaultFault, VaultSettings, VaultSeverity, examine_keys,
};
use quartermaster_kit::time::WallClock;

use crate::site::{
    EXPIRES, ISSUED, KeyFolder, MEMBER, ORGANISATION, OTHER_MEMBER, RSA, certificate, certificate_until,
    client_token, public,
};

/// The time of the checks. The certificates created here are valid then.
const TODAY: WallClock = WallClock::from_seconds(1_800_000_000);

use VaultSeverity::{Refuse, Warn};

const TOKEN: &str = "plugin.security.choria.token_file";
const SEED: &str = "plugin.security.choria.seed_file";

fn check(settings: &VaultSettings, expected: &[(VaultSeverity, &str, &str)]) {
    check_at(settings, TODAY, expected);
}

fn check_at(settings: &VaultSettings, now: WallClock, expected: &[(VaultSeverity, &str, &str)]) {
    let faults = examine_keys(settings, VaultSeverity::Refuse, now);
    let matches = |(fault, (severity, key, part)): (&VaultFault, &(VaultSeverity, &str, &str))| {
        fault.severity == *severity && fault.key == *key && fault.message.contains(part)
    };
    assert!(faults.len() == expected.len() && faults.iter().zip(expected).all(matches), "{faults:#?}");
}

#[test]
fn sound_sites_have_no_faults() {
    let site = KeyFolder::new();
    check(&site.plain(), &[]);
    check(&site.x509(), &[]);
    check(&site.issuer(), &[]);
}

#[test]
fn every_fault_is_found_at_once() {
    let site = KeyFolder::new();
    site.put("seed", "zz");
    site.put("signer", "zz");
    let mut settings = site.issuer();
    if let Security::Choria { token_file, tls, .. } = &mut settings.security {
        *token_file = site.path("missing");
        tls.ca = Some(site.path("seed"));
    }
    settings.jwt_verify_cert = Some("/nowhere".into());
    settings.jwt_signing_key = Some(site.path("signer"));
    check(
        &settings,
        &[
            (Refuse, TOKEN, "failed to read"),
            (Refuse, SEED, "does not contain a valid key"),
            (Refuse, "plugin.security.choria.ca", "does not contain a certificate"),
            (Refuse, "jwt_verify_cert", "must be an existing file"),
            (Refuse, "jwt_signing_key", "does not contain a valid key"),
        ],
    );
}

#[test]
fn a_signing_token_without_chain_data_is_refused() {
    let site = KeyFolder::new();
    site.put("signer.jwt", &client_token(MEMBER, |claims| claims.standard.tcs = None));
    let settings = VaultSettings { jwt_signing_token: Some(site.path("signer.jwt")), ..site.issuer() };
    check(&settings, &[(Refuse, "jwt_signing_token", "no Trust Chain Signature claim in JWT Signing Token")]);
}

#[test]
fn keys_that_do_not_belong_to_their_tokens_are_refused() {
    let site = KeyFolder::new();
    site.put("seed", &hex::encode(OTHER_MEMBER));
    check(
        &site.issuer(),
        &[
            (Refuse, SEED, "does not match the token"),
            (Refuse, "jwt_signing_token", "does not match the `public_key`"),
        ],
    );
    let site = KeyFolder::new();
    site.put("key.pem", &RSA[1].serialize_pem());
    check(
        &site.x509(),
        &[
            (Refuse, "plugin.security.file.key", "does not match the certificate"),
            (Refuse, "plugin.security.file.certificate", "the certificate does not match the key"),
        ],
    );
}

#[test]
fn keys_of_the_wrong_type_are_refused() {
    let site = KeyFolder::new();
    site.put("seed", &RSA[0].serialize_pem());
    let settings = VaultSettings { jwt_signing_key: None, jwt_signing_token: None, ..site.issuer() };
    check(&settings, &[(Refuse, SEED, "requires an Ed25519 seed, but this is an RSA key")]);
    let settings = VaultSettings { security: Security::Insecure, ..site.issuer() };
    check(&settings, &[(Refuse, "jwt_signing_token", "needs Ed25519 keys")]);
    let site = KeyFolder::new();
    site.put("key.pem", &hex::encode(MEMBER));
    check(
        &site.x509(),
        &[
            (Refuse, "plugin.security.file.key", "requires an RSA key"),
            (Refuse, "plugin.security.file.key", "does not contain a private key in PEM"),
        ],
    );
}

#[test]
fn expired_and_future_tokens_cause_warnings() {
    let site = KeyFolder::new();
    let mut settings = site.issuer();
    check_at(
        &settings,
        WallClock::from_seconds(EXPIRES + 3 * 86_400),
        &[
            (Warn, TOKEN, "the token expired 3 d ago"),
            (Warn, "jwt_signing_token", "the token expired 3 d ago"),
        ],
    );
    settings.jwt_signing_token = None;
    check(&settings, &[(Refuse, "jwt_signing_key", "the signing key is not the issuer's key")]);
    settings.jwt_signing_key = None;
    check_at(&settings, WallClock::from_seconds(ISSUED - 60), &[(Warn, TOKEN, "will be valid in 1 min")]);
}

#[test]
fn expired_and_future_certificates_cause_warnings() {
    let site = KeyFolder::new();
    let key = "plugin.security.file.certificate";
    check_at(
        &site.x509(),
        WallClock::from_seconds(1_262_304_000 - 3600),
        &[(Warn, key, "will be valid in 1 h")],
    );
    site.put("certificate.pem", &certificate_until("provisioner.mcollective", &RSA[0], 2020));
    check_at(
        &site.x509(),
        WallClock::from_seconds(1_577_836_800 + 7200),
        &[(Warn, key, "the certificate expired 2 h ago")],
    );
}

#[test]
fn private_files_with_open_permissions_cause_warnings() {
    let site = KeyFolder::new();
    for name in ["seed", "token"] {
        site.mode(name, 0o640);
    }
    // The permissions recommended in the documentation: owned by root and readable for the service's group.
    check(&site.issuer(), &[]);
    for name in ["seed", "token"] {
        site.mode(name, 0o644);
    }
    check(
        &site.issuer(),
        &[
            (
                Warn,
                TOKEN,
                "mode 0644 allows everybody to access this private file: change its group to the service's group, \
             and run chmod 0640",
            ),
            (Warn, SEED, "mode 0644"),
            (Warn, "jwt_signing_key", "mode 0644"),
            (Warn, "jwt_signing_token", "mode 0644"),
        ],
    );
    site.mode("key.pem", 0o604);
    site.mode("certificate.pem", 0o644);
    check(&site.x509(), &[(Warn, "plugin.security.file.key", "mode 0604")]);
}

#[test]
fn a_login_token_without_the_provisioner_permission_causes_a_warning() {
    let site = KeyFolder::new();
    site.put("token", &client_token(MEMBER, |claims| claims.permissions.provisioner = false));
    check(&site.issuer(), &[(Warn, TOKEN, "does not have the permission `provisioner`")]);
}

#[test]
fn a_signing_token_without_key_causes_a_warning() {
    let site = KeyFolder::new();
    let settings = VaultSettings { jwt_signing_key: None, ..site.issuer() };
    check(&settings, &[(Warn, "jwt_signing_token", "no effect without jwt_signing_key")]);
}

#[test]
fn verification_keys_of_every_form_are_examined() {
    let site = KeyFolder::new();
    let with = |given: String| VaultSettings { jwt_verify_cert: Some(given), ..site.plain() };
    check(&with(hex::encode(public(ORGANISATION))), &[]);
    check(&with(site.path("certificate.pem").display().to_string()), &[]);
    check(
        &with(site.path("key.pem").display().to_string()),
        &[(Refuse, "jwt_verify_cert", "cannot be used")],
    );
    check(&with("zz".repeat(32)), &[(Refuse, "jwt_verify_cert", "must be an existing file or")]);
}

#[test]
fn tls_files_that_do_not_match_are_refused() {
    let site = KeyFolder::new();
    let with = |mode, certificate: Option<&str>, key: Option<&str>, ca: Option<&str>| {
        let [certificate, key, ca] = [certificate, key, ca].map(|name| name.map(|name| site.path(name)));
        let tls = ClientTls { certificate, key, ca };
        let security = Security::Choria { token_file: site.path("token"), seed_file: site.path("seed"), tls };
        VaultSettings { security, tls: mode, ..site.plain() }
    };
    let (certificate_key, ca_key) = ("plugin.security.choria.certificate", "plugin.security.choria.ca");
    check(&with(TlsMode::Insecure, None, None, None), &[]);
    check(&with(TlsMode::Verify, None, None, None), &[(Refuse, ca_key, "CA of the broker")]);
    check(
        &with(TlsMode::Insecure, Some("certificate.pem"), None, None),
        &[(Refuse, certificate_key, "private key")],
    );
    check(&with(TlsMode::Insecure, Some("certificate.pem"), Some("key.pem"), None), &[]);
    site.put("other.pem", &certificate("provisioner.mcollective", &RSA[1]));
    check(
        &with(TlsMode::Insecure, Some("other.pem"), Some("key.pem"), None),
        &[(Refuse, certificate_key, "the certificate does not match the key")],
    );
}

#[test]
fn faults_contain_no_file_content() {
    let site = KeyFolder::new();
    for name in ["seed", "token", "key.pem", "certificate.pem", "ca.pem"] {
        site.put(name, "c0ffee c0ffee.c0ffee.c0ffee");
    }
    for settings in [site.x509(), site.issuer()] {
        let faults = examine_keys(&settings, VaultSeverity::Refuse, TODAY);
        assert!(faults.len() >= 3 && !format!("{faults:?}").contains("c0ffee"), "{faults:#?}");
    }
}

#[test]
fn a_signing_token_that_ends_before_new_server_tokens_is_reported() {
    let site = KeyFolder::new();
    let left = std::time::Duration::from_secs((EXPIRES - TODAY.seconds()).unsigned_abs());
    check(&VaultSettings { server_jwt_validity: left, ..site.issuer() }, &[]);
    let settings = VaultSettings { server_jwt_validity: 2 * left, ..site.issuer() };
    check(&settings, &[(Warn, "jwt_signing_token", "all new server tokens expire with it")]);
}
