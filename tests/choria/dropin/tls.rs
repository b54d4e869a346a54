//! Certificates from OpenSSL, and their files, with a real broker.

use std::fs;
use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_test_support::broker::BrokerOptions;

use self::Rules::{Issuer, IssuerWithoutCa, Legacy, Puppet, Strict};
use self::Verdict::{Both, Neither, OnlyGo, OnlyOurs};
use super::{Machine, assert_none};

/// The security settings of choria.cfg.
#[derive(Debug, Clone, Copy)]
enum Rules {
    /// The provider `file`.
    Strict,
    /// With `support_legacy_certificates`.
    Legacy,
    Puppet,
    /// The provider `choria`.
    Issuer,
    IssuerWithoutCa,
}

/// Who connects, and words of our refusal.
#[derive(Debug, Clone, Copy)]
enum Verdict {
    Both,
    Neither(&'static str),
    OnlyGo(&'static str),
    OnlyOurs,
}

/// A shell script that changes the usual files, and the results. The script may write `host`, which the clients connect to, and
/// `options` for the broker's TLS.
type Case = (&'static str, &'static [(Rules, Verdict)]);

const NAMES: &[Case] = &[
    ("", &[(Strict, Both), (Puppet, Both), (Issuer, Both)]),
    (
        "broker $PLAIN",
        &[
            (Strict, Neither("only in the common name")),
            (Legacy, Both),
            (Puppet, Both),
            (Issuer, Neither("only in the common name")),
        ],
    ),
    ("issue broker BROKER.Example.net ca $PLAIN", &[(Puppet, Both)]),
    ("issue broker other.example.net ca $PLAIN", &[(Puppet, Neither("but for other.example.net"))]),
    ("issue broker '*.example.net' ca $PLAIN", &[(Puppet, Neither("not valid for"))]),
    (
        "broker subjectAltName=DNS:other.example.net",
        &[(Strict, Neither("but for other.example.net")), (Puppet, Neither("but for other.example.net"))],
    ),
    ("broker subjectAltName=email:a@example.net", &[(Puppet, Neither("not valid for"))]),
    ("broker 'subjectAltName=DNS:*.example.net'", &[(Strict, Both)]),
    ("broker 'subjectAltName=DNS:*.net'", &[(Strict, Neither("not valid for"))]),
    ("broker 'subjectAltName=DNS:b*.example.net'", &[(Strict, Neither("not valid for"))]),
    ("broker 'subjectAltName=DNS:*.brokers'; echo b-0.brokers >host", &[(Strict, Both)]),
    ("broker 'subjectAltName=DNS:odd name,DNS:BROKER.example.NET'", &[(Strict, Both)]),
    ("broker subjectAltName=DNS:under_score; echo under_score >host", &[(Strict, Both)]),
    ("broker subjectAltName=IP:127.0.0.1; echo 127.0.0.1 >host", &[(Strict, Both)]),
    (
        "broker subjectAltName=DNS:127.0.0.1; echo 127.0.0.1 >host",
        &[(Strict, Neither("but for DNS:127.0.0.1"))],
    ),
    ("echo 127.0.0.1 >host", &[(Strict, Neither("not valid for 127.0.0.1")), (Puppet, Both)]),
    ("issue broker 127.0.0.1 ca $PLAIN; echo 127.0.0.1 >host", &[(Puppet, Neither("not valid for"))]),
];

const PATHS: &[Case] = &[
    (
        "issue other other self $CA; issue broker b other $NAME",
        &[
            (Strict, Neither("signed by `CN=other`")),
            (Puppet, Neither("plugin.choria.ssldir")),
            (IssuerWithoutCa, Both),
        ],
    ),
    ("issue other ca self $CA; issue broker b other $NAME", &[(Strict, Neither("a different key"))]),
    ("DATES=$PAST broker $NAME", &[(Strict, Neither("expired on 2021-01-01")), (Puppet, Neither("expired"))]),
    ("DATES=$FUTURE broker $NAME", &[(Strict, Neither("not valid until 2045"))]),
    (
        "broker $NAME extendedKeyUsage=clientAuth",
        &[(Strict, Neither("serverAuth")), (Puppet, Neither("serverAuth"))],
    ),
    ("broker $NAME extendedKeyUsage=anyExtendedKeyUsage", &[(Strict, Both)]),
    (
        "broker $NAME 1.2.3.4=critical,ASN1:NULL",
        &[(Strict, Neither("critical extension 1.2.3.4")), (IssuerWithoutCa, Both)],
    ),
    ("DIGEST=sha1 broker $NAME", &[(Strict, Neither("SHA-1"))]),
    (
        "DATES=$PAST issue ca ca self $CA",
        &[(Strict, Neither("`CN=ca`, which is in the broker's certificate chain, expired"))],
    ),
    ("mv ca.pem new; DATES=$PAST issue ca ca self $CA; cat new >>ca.pem", &[(Strict, Both)]),
    ("issue ca ca self $PLAIN", &[(Strict, Neither("CA:TRUE"))]),
    ("issue ca ca self $CA keyUsage=digitalSignature", &[(Strict, Neither("keyCertSign"))]),
    ("issue ca ca self $CA extendedKeyUsage=clientAuth", &[(Strict, Neither("serverAuth"))]),
    (
        "issue ca ca self $CA 'nameConstraints=critical,permitted;DNS:example.org'",
        &[(Strict, Neither("may not sign"))],
    ),
    ("issue ca ca self", &[(Strict, Both)]),
    ("DIGEST=sha1 issue ca ca self $CA", &[(Strict, Both)]),
    ("through $CA", &[(Strict, Both)]),
    ("through $CA; cp other.pem ca.pem", &[(Strict, Both)]),
    ("through $PLAIN", &[(Strict, Neither("`CN=middle`"))]),
    ("through $CA keyUsage=digitalSignature", &[(Strict, Neither("keyCertSign"))]),
    ("through $CA extendedKeyUsage=clientAuth", &[(Strict, Neither("serverAuth"))]),
    (
        "DATES=$PAST through $CA",
        &[(Strict, Neither("`CN=middle`, which is in the broker's certificate chain, expired"))],
    ),
    ("issue ca ca self $CA,pathlen:0; through $CA", &[(Strict, Neither("pathlen"))]),
];

/// The broker's certificate is itself in the CA file, or has to be.
const PINS: &[Case] = &[
    ("cp broker.pem ca.pem", &[(Strict, Both)]),
    ("issue broker b self $CA $NAME; cp broker.pem ca.pem", &[(Strict, Both), (Issuer, Both)]),
    ("issue broker b self $CA $NAME", &[(Strict, Neither("not in the CA file"))]),
    (
        "issue broker b self $CA subjectAltName=DNS:other; cp broker.pem ca.pem",
        &[(Strict, Neither("not valid for"))],
    ),
    ("DATES=$PAST issue broker b self $CA $NAME; cp broker.pem ca.pem", &[(Strict, Neither("expired"))]),
    (
        "issue broker b self $NAME extendedKeyUsage=clientAuth; cp broker.pem ca.pem",
        &[(Strict, Neither("serverAuth"))],
    ),
    (
        "issue broker broker.example.net self; cp broker.pem ca.pem",
        &[(Puppet, Both), (IssuerWithoutCa, Both)],
    ),
    ("broker; cat broker.pem >>ca.pem", &[(Puppet, Both)]),
    (
        "broker",
        &[(
            Puppet,
            OnlyGo(
                "version 1, which has no extensions: issue it again, or append it to a copy of the CA file",
            ),
        )],
    ),
    ("broker $NAME $CA", &[(Strict, OnlyGo("marked as a CA"))]),
    (
        "broker $NAME certificatePolicies=critical,1.2.3",
        &[(Strict, OnlyGo("critical extension for certificate policies"))],
    ),
    ("broker $NAME certificatePolicies=critical,1.2.3; cat broker.pem >>ca.pem", &[(Strict, Both)]),
];

const KEYS: &[Case] = &[
    ("key broker EC ec_paramgen_curve:P-384; broker $NAME", &[(Strict, Both)]),
    ("key broker EC ec_paramgen_curve:P-521; broker $NAME", &[(Strict, Both)]),
    ("key broker ED25519; broker $NAME", &[(Strict, Both)]),
    (
        "key broker RSA rsa_keygen_bits:1024; broker $NAME",
        &[(Strict, OnlyGo("RSA key of 1024 bits")), (IssuerWithoutCa, OnlyGo("RSA key of 1024 bits"))],
    ),
    (
        "key client RSA rsa_keygen_bits:1024; issue client client ca $PLAIN",
        &[(Strict, OnlyGo("2048 to 8192 bits"))],
    ),
    ("echo 'curve_preferences: [CurveP521]' >options", &[(Strict, OnlyGo("X25519, P-256 or P-384"))]),
    ("issue client client ca; echo 'verify: true' >options", &[(Strict, Both), (Puppet, Both)]),
    (
        "issue client client self $PLAIN; echo 'verify: true' >options",
        &[(Strict, Neither("a different client certificate"))],
    ),
    (
        "DATES=$PAST issue client client ca $PLAIN; echo 'verify: true' >options",
        &[(Strict, Neither("a different client certificate"))],
    ),
    ("cp other.key client.key", &[(Strict, Neither("does not match"))]),
    ("rm client.pem client.key", &[(Issuer, Both)]),
    ("rm ca.pem", &[(Issuer, OnlyGo("ca.pem"))]),
];

const FILES: &[Case] = &[
    ("openssl x509 -in client.pem -text -out text; mv text client.pem", &[(Strict, Both)]),
    (
        "openssl pkcs12 -export -in client.pem -inkey client.key -passout pass: | openssl pkcs12 -passin pass: -nodes -out both; cp both client.pem; cp both client.key",
        &[(Strict, Both)],
    ),
    ("cat client.key client.pem >both; cp both client.pem; cp both client.key", &[(Strict, Both)]),
    (
        r"for f in ca.pem client.pem client.key; do around $f '# M\374nchen\n\n' 'the end'; done",
        &[(Strict, Both)],
    ),
    (r"sed -i 's/$/\r/' ca.pem client.pem client.key", &[(Strict, Both)]),
    (r"sed -i 's/$/ \t/' ca.pem client.pem client.key", &[(Strict, Both)]),
    ("sed -i 's/PRIVATE KEY/RSA &/' client.key", &[(Strict, Both)]),
    ("openssl rsa -traditional -in client.key | sed 's/RSA //' >new; mv new client.key", &[(Strict, Both)]),
    ("sed '3s/./!/' client.pem | cat - ca.pem >new; mv new ca.pem", &[(Strict, Both)]),
    ("sed 3d client.pem | cat - ca.pem >new; mv new ca.pem", &[(Strict, Both)]),
    ("head -n 5 client.pem | cat - ca.pem >new; mv new ca.pem", &[(Strict, Both)]),
    (
        "openssl ecparam -name prime256v1 -genkey -out client.key; issue client client ca $PLAIN",
        &[(Issuer, Both)],
    ),
    (r"around ca.pem '#\n' ''; sed -i '4s/./!/' ca.pem", &[(Strict, Neither("begins in line 2 is damaged"))]),
    ("cp request ca.pem", &[(Strict, Neither("but `CERTIFICATE REQUEST`"))]),
    (
        "openssl pkey -in client.key -aes256 -passout pass:x -out new; mv new client.key",
        &[(Strict, Neither("is encrypted"))],
    ),
    (r"for f in ca.pem client.pem client.key; do around $f '\357\273\277' ''; done", &[(Strict, OnlyOurs)]),
    (
        "for f in ca.pem client.pem client.key; do iconv -t UTF-16 $f >new; mv new $f; done",
        &[(Strict, OnlyOurs)],
    ),
    ("sed -i 's/^/  /' ca.pem client.pem client.key", &[(Strict, OnlyOurs)]),
];

fn shell(folder: &Path, script: &str) {
    let script = format!("set -e\n{}\n{script}", include_str!("certificates.sh"));
    let output = Command::new("bash").args(["-c", &script]).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The files of a network in which everything is right.
const USUAL: &str = "for k in ca client; do key $k RSA; done; key broker EC ec_paramgen_curve:P-256; key other RSA
    issue ca ca self $CA; broker $NAME; issue client client ca $PLAIN; cp ca.pem clients.pem
    echo broker.example.net >host; : >options; : >resolv.conf; printf '%064d' 1 >seed
    echo 127.0.0.1 broker.example.net b-0.brokers under_score >hosts
    mkdir -p ssl/certs ssl/private_keys; ln -s ../../ca.pem ../../client.pem ssl/certs; ln -s ../../client.key ssl/private_keys/client.pem";

fn settings(rules: Rules, folder: &str) -> String {
    let files = |provider: &str| {
        format!(
            "provider = {provider}\n{provider}.certificate = {folder}/client.pem\n{provider}.key = {folder}/client.key\n"
        )
    };
    let token = format!("choria.token_file = {folder}/token\nchoria.seed_file = {folder}/seed\n");
    let lines = match rules {
        Strict => format!("{}file.ca = {folder}/ca.pem", files("file")),
        Legacy => format!("{}file.ca = {folder}/ca.pem\nsupport_legacy_certificates = true", files("file")),
        Puppet => return format!("plugin.choria.ssldir = {folder}/ssl\n"),
        Issuer => format!(
            "{}{token}choria.ca = {folder}/ca.pem\nsupport_legacy_certificates = true",
            files("choria")
        ),
        IssuerWithoutCa => format!("provider = choria\n{token}"),
    };
    lines.lines().flat_map(|line| ["plugin.security.", line, "\n"]).collect()
}

fn compare(cases: &[Case]) {
    Machine::require();
    let root = tempfile::tempdir().unwrap();
    shell(root.path(), &format!("mkdir usual; cd usual; {USUAL}"));
    let parts = [
        r#"{"alg":"EdDSA"}"#,
        r#"{"callerid":"choria=p","purpose":"choria_client_id","exp":4000000000}"#,
        "signature",
    ];
    fs::write(root.path().join("usual/token"), parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join("."))
        .unwrap();
    let mut problems = Vec::new();
    for (number, (script, results)) in cases.iter().enumerate() {
        shell(root.path(), &format!("cp -a usual {number}; cd {number}; {script}"));
        let path = root.path().join(number.to_string());
        let (folder, read) = (path.to_str().unwrap(), |name| fs::read_to_string(path.join(name)).unwrap());
        let files = format!(
            "cert_file: \"{folder}/broker.pem\"\nkey_file: \"{folder}/broker.key\"\nca_file: \"{folder}/clients.pem\""
        );
        let broker = BrokerOptions::new()
            .extra(&format!("tls {{\n{files}\ntimeout: 60\n{}}}", read("options")))
            .start();
        let address = broker.address().replace("127.0.0.1", read("host").trim());
        for (rules, verdict) in *results {
            let common = format!(
                "identity = client\nplugin.choria.network.connect_timeout = 60s\nplugin.choria.middleware_hosts = {address}\n"
            );
            fs::write(path.join("choria.cfg"), common + &settings(*rules, folder)).unwrap();
            let (go, ours) = (Machine(&path).go(&["1"]), Machine(&path).ours(""));
            let is_expected = match (verdict, &go, &ours) {
                (Both, Ok(_), Ok(_)) | (OnlyOurs, Err(_), Ok(_)) => true,
                (Neither(words), Err(_), Err(error)) | (OnlyGo(words), Ok(_), Err(error)) => {
                    error.contains(words)
                }
                _ => false,
            };
            if !is_expected {
                problems.push(format!(
                    "{script} with {rules:?}: expected {verdict:?}\n  Go: {go:?}\n  ours: {ours:?}"
                ));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn names_match_as_in_choria() {
    compare(NAMES);
}

#[test]
fn paths_are_judged_as_in_choria() {
    compare(PATHS);
}

#[test]
fn certificates_in_the_ca_file_are_trusted() {
    compare(PINS);
}

#[test]
fn keys_and_client_certificates_work_as_in_choria() {
    compare(KEYS);
}

#[test]
fn pem_files_are_read_as_in_choria() {
    compare(FILES);
}
