//! Tests of certificate requests: valid ones, and attempts to get a certificate for another name.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::csr::{CheckedCsr, CsrError, CsrPolicy, MAX_CSR, check, deny_pattern};
use quartermaster_test_support::require;
use rcgen::{
    Attribute, CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue, KeyPair, SanType,
};

use crate::recorded;

const EXTENSION_REQUEST: &[u64] = &[1, 2, 840, 113_549, 1, 9, 14];
const MICROSOFT_REQUEST: &[u64] = &[1, 3, 6, 1, 4, 1, 311, 2, 1, 14];
const SAN: &[u64] = &[2, 5, 29, 17];
const SAN_DER: &[u8] = &[0x06, 0x03, 0x55, 0x1d, 0x11];
const BASIC: &[u64] = &[2, 5, 29, 19];
const USAGE: &[u64] = &[2, 5, 29, 15];

static KEY: LazyLock<KeyPair> = LazyLock::new(|| KeyPair::generate().unwrap());

/// A DER element with a short or two-byte length.
fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let mut out = vec![tag];
    match u8::try_from(body.len()) {
        Ok(short @ ..128) => out.push(short),
        _ => out.extend([
            0x82,
            u8::try_from(body.len() >> 8).unwrap(),
            u8::try_from(body.len() & 0xff).unwrap(),
        ]),
    }
    out.extend(body);
    out
}

struct Csr {
    params: CertificateParams,
    attributes: Vec<Attribute>,
}

fn csr(cn: &str) -> Csr {
    subject(&[(DnType::CommonName, DnValue::Utf8String(cn.to_owned()))])
}

fn subject(names: &[(DnType, DnValue)]) -> Csr {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for (kind, value) in names {
        params.distinguished_name.push(kind.clone(), value.clone());
    }
    Csr { params, attributes: Vec::new() }
}

impl Csr {
    fn san(mut self, name: SanType) -> Self {
        self.params.subject_alt_names.push(name);
        self
    }

    fn dns(self, name: &str) -> Self {
        // Encoded by hand, because the library rejects non-ASCII names.
        self.extension(SAN, false, &der(0x30, &[&der(0x82, &[name.as_bytes()])]))
    }

    fn raw_san(self, general_names: &[&[u8]]) -> Self {
        self.extension(SAN, false, &der(0x30, general_names))
    }

    fn extension(mut self, oid: &[u64], critical: bool, content: &[u8]) -> Self {
        let mut extension = CustomExtension::from_oid_content(oid, content.to_vec());
        extension.set_criticality(critical);
        self.params.custom_extensions.push(extension);
        self
    }

    fn attribute(mut self, oid: &'static [u64], values: Vec<u8>) -> Self {
        self.attributes.push(Attribute { oid, values });
        self
    }

    fn pem(self) -> String {
        self.params.serialize_request_with_attributes(&*KEY, self.attributes).unwrap().pem().unwrap()
    }
}

/// One SAN extension inside a list of extensions, for attributes written by hand.
fn san_extensions(dns: &str) -> Vec<u8> {
    let san = der(0x30, &[&der(0x82, &[dns.as_bytes()])]);
    der(0x30, &[&der(0x30, &[SAN_DER, &der(0x04, &[&san])])])
}

const NAME: &str = "web1.example.net";

fn identity(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

/// The default deny list, and `names` allowed in addition to a server's own.
fn policy(names: &[&str]) -> CsrPolicy {
    let deny = [r"\.privileged.mcollective$", r"\.privileged.choria$", r"\.mcollective$", r"\.choria$"];
    CsrPolicy {
        deny: deny.map(|pattern| deny_pattern(pattern).unwrap()).to_vec(),
        names: names.iter().map(|name| (*name).to_owned()).collect(),
    }
}

fn check_result(csr: Csr, names: &[&str]) -> Result<CheckedCsr, CsrError> {
    check(&csr.pem(), &identity(NAME), &policy(names))
}

fn accepted(csr: Csr, names: &[&str]) -> Vec<String> {
    check_result(csr, names).unwrap().names
}

fn refused(csr: Csr, names: &[&str], expected: &str) {
    let text = check_result(csr, names).unwrap_err().to_string();
    assert!(text.contains(expected), "{text:?} does not say {expected:?}");
    assert!(text.len() < 400 && !text.chars().any(char::is_control), "{text:?}");
}

fn web1() -> Csr {
    csr(NAME)
}

#[test]
fn recorded_requests_are_passed_on_unchanged() {
    for network in ["v1-x509.jsonl", "v1-x509-key.jsonl"] {
        let (_, reply) = recorded::call(network, "gencsr");
        let checked = check(reply["csr"].as_str().unwrap(), &identity(NAME), &policy(&[])).unwrap();
        assert_eq!(checked.names, [NAME]);
        assert_eq!(checked.csr, reply["csr"]);
        assert_eq!(checked.public_key, reply["public_key"]);
    }
}

// Names.

#[test]
fn the_subject_is_the_identity_and_nothing_else() {
    let text = |name: &str| DnValue::Utf8String(name.to_owned());
    let nothing: &[&str] = &[];

    for cn in ["web2.example.net", "WEB1.example.net", "web1.example.net.", " web1.example.net", ""] {
        refused(csr(cn), nothing, "does not match identity web1.example.net");
    }
    refused(csr("web1.example.net\0"), nothing, "does not match identity");
    refused(csr(&"x".repeat(10_000)), nothing, "does not match identity");
    refused(subject(&[]), nothing, "nothing else");
    for (kind, value) in [
        (DnType::OrganizationName, "system:masters"),
        (DnType::OrganizationalUnitName, "admins"),
        (DnType::CustomDnType(vec![2, 5, 4, 3]), NAME),
        (DnType::CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]), "root@example.net"),
        (DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 1]), "root"),
    ] {
        let request = subject(&[(DnType::CommonName, text(NAME)), (kind, text(value))]);
        refused(request, nothing, "nothing else");
    }
    refused(subject(&[(DnType::OrganizationName, text("system:masters"))]), nothing, "O=system:masters");
}

#[test]
fn a_server_may_ask_for_its_own_name_and_for_those_the_site_allows() {
    let ip = |text: &str| SanType::IpAddress(text.parse().unwrap());
    assert_eq!(accepted(web1().dns(NAME), &[]), [NAME, NAME]);
    assert_eq!(accepted(web1().dns("WEB1.Example.Net"), &[]), [NAME, "WEB1.Example.Net"]);
    accepted(web1().dns("www.example.net"), &["www.example.net"]);
    accepted(web1().dns("web1.example.net.internal"), &["${identity}.internal"]);
    accepted(web1().san(ip("192.0.2.7")), &["192.0.2.7"]);
    accepted(web1().san(ip("2001:db8::7")), &["2001:db8::7"]);

    let how_to_allow = "requests the name www.example.net, but servers may only request their own name; add the name to `csr_names`";
    refused(web1().dns("www.example.net"), &[], how_to_allow);
    for name in
        ["*", "*.example.net", "*.web1.example.net", "web2.example.net", "web1.example.net.", "web1", "", " "]
    {
        refused(web1().dns(name), &["${identity}.internal"], "add the name to `csr_names`");
    }
    refused(web1().dns("web1.example.net\0"), &[], r"web1.example.net\u{0}, but");
    refused(web1().san(ip("192.0.2.7")), &[], "192.0.2.7");
    refused(
        web1()
            .san(SanType::DnsName(NAME.try_into().unwrap()))
            .san(SanType::DnsName("web2".try_into().unwrap())),
        &[],
        "web2",
    );
}

#[test]
fn the_deny_list_counts_for_every_name_also_for_allowed_ones() {
    for name in ["x.choria", "x.mcollective", "x.privileged.choria", "X.CHORIA", "x.Privileged.Mcollective"] {
        let error = check(&csr(name).pem(), &identity(name), &policy(&[])).unwrap_err();
        assert!(matches!(error, CsrError::Denied { .. }), "{name}: {error}");
        refused(web1().dns(name), &[name], "matches denied certificate pattern");
    }
    refused(web1().dns("x.choria"), &[], r"x.choria matches denied certificate pattern \.choria$");
}

#[test]
fn names_of_other_kinds_are_refused() {
    let kind = "neither a DNS name nor an IP address";
    refused(web1().san(SanType::Rfc822Name("root@web1.example.net".try_into().unwrap())), &[], kind);
    refused(web1().san(SanType::URI("https://web1.example.net".try_into().unwrap())), &[], kind);
    refused(web1().san(SanType::OtherName((vec![1, 3, 6, 1, 4, 1, 311, 20, 2, 3], NAME.into()))), &[], kind);
    // A directory name, an X.400 address, a registered id, and a DNS name of the wrong class and form.
    for tag in [0xa4, 0xa3, 0x88, 0x16, 0xa2] {
        refused(web1().raw_san(&[&der(tag, &[])]), &[], kind);
    }

    refused(web1().raw_san(&[&der(0x87, &[&[1, 2, 3]])]), &[], "not a valid");
    refused(web1().raw_san(&[&der(0x82, &[&[0xff, 0xfe]])]), &[], "not a valid");
}

// Everything else.

#[test]
fn no_extension_or_attribute_but_alternative_names_may_be_asked_for() {
    let ca_true = der(0x30, &[&[0x01, 0x01, 0xff]]);
    refused(web1().extension(BASIC, true, &ca_true), &[], "the extension 2.5.29.19");
    refused(web1().extension(USAGE, false, &der(0x03, &[&[0x05, 0xa0]])), &[], "the extension 2.5.29.15");
    refused(web1().dns(NAME).extension(&[1, 3, 6, 1, 4, 1, 99_999, 1], false, b"\x05\x00"), &[], "99999.1");

    let request = |name| der(0x31, &[&san_extensions(name)]);
    refused(web1().attribute(MICROSOFT_REQUEST, request(NAME)), &[], "the attribute 1.3.6.1.4.1.311.2.1.14");
    refused(
        web1().attribute(&[1, 2, 840, 113_549, 1, 9, 2], der(0x31, &[&der(0x0c, &[b"x"])])),
        &[],
        "the attribute",
    );
}

#[test]
fn names_cannot_hide_behind_others() {
    let request = |name| der(0x31, &[&san_extensions(name)]);
    accepted(web1().attribute(EXTENSION_REQUEST, request(NAME)), &[]);
    refused(web1().dns(NAME).dns("web2"), &[], "web2");
    refused(web1().dns(NAME).attribute(EXTENSION_REQUEST, request("web2")), &[], "web2");

    let two_values = der(0x31, &[&san_extensions(NAME), &san_extensions("web2")]);
    refused(web1().attribute(EXTENSION_REQUEST, two_values), &[], "web2");
    refused(web1().extension(SAN, false, b"garbage"), &[], "not a valid");

    let names = der(0x30, &[&der(0x82, &[NAME.as_bytes()])]);
    refused(web1().extension(SAN, false, &[names.as_slice(), &names].concat()), &[], "not a valid");
}

/// A request in which one part is replaced by another of the same length. This breaks its signature, but its
/// encoding is checked first.
fn replaced(csr: Csr, from: &[u8], to: &[u8]) -> String {
    let request = STANDARD.decode(body(&csr.pem())).unwrap();
    let at = request.windows(from.len()).position(|window| window == from).unwrap();
    wrap(&[&request[..at], to, &request[at + from.len()..]].concat())
}

#[test]
fn a_request_that_is_not_strict_der_is_refused() {
    let refused = |text: &str| assert_eq!(check(text, &identity(NAME), &policy(&[])), Err(CsrError::Der));
    let value = |tag: u8, length: u8| [&[0x55, 4, 3, tag, length], NAME.as_bytes()].concat();
    let name = u8::try_from(NAME.len()).unwrap();

    // Valid BER, but not DER: a constructed string, an indefinite length, and a length with more bytes than
    // needed.
    refused(&replaced(web1(), &value(0x0c, name), &value(0x2c, name)));
    refused(&replaced(web1(), &value(0x0c, name)[..5], &[0x55, 4, 3, 0x0c, 0x80]));
    refused(&replaced(web1(), &value(0x0c, name)[..6], &[0x55, 4, 3, 0x0c, 0x81, name - 1]));

    // A second value of the extension: Go reads one of them and OpenSSL the other.
    let names = |name: &str| der(0x04, &[&der(0x30, &[&der(0x82, &[name.as_bytes()])])]);
    let extension = der(0x30, &[SAN_DER, &names("web2"), &names(NAME)]);
    let list = der(0x31, &[&der(0x30, &[&extension])]);
    refused(&web1().attribute(EXTENSION_REQUEST, list).pem());
}

// The text itself.

/// Wraps DER data in a PEM block.
fn wrap(der: &[u8]) -> String {
    format!(
        "-----BEGIN CERTIFICATE REQUEST-----\n{}\n-----END CERTIFICATE REQUEST-----\n",
        STANDARD.encode(der)
    )
}

fn body(pem: &str) -> String {
    pem.lines().filter(|line| !line.starts_with("-----")).collect()
}

#[test]
fn a_request_that_the_sender_does_not_own_is_refused() {
    let check = |der: &[u8]| check(&wrap(der), &identity(NAME), &policy(&[]));
    let mut forged = STANDARD.decode(body(&web1().pem())).unwrap();
    let at = forged.windows(4).position(|window| window == b"web1").unwrap();
    forged[at + 3] = b'2';

    assert_eq!(check(&forged), Err(CsrError::ProofOfPossession));
    forged[at + 3] = b'1';
    assert!(check(&forged).is_ok());

    forged.push(0);
    assert_eq!(check(&forged), Err(CsrError::Der));
    assert_eq!(check(b"junk"), Err(CsrError::Der));
}

/// Hides a second request in the first line of the first one. OpenSSL reads lines in chunks of 254 characters
/// and ignores white space at the end of each, so it finds the hidden block. Other parsers treat it as a part
/// of the first line.
fn hidden_in_the_first_line(visible: &str, hidden: &str) -> String {
    let piece = |line: &str| format!("{line:<254}");
    let first = format!("{:<253}x", "-----BEGIN CERTIFICATE REQUEST-----");
    let hidden: String = hidden.lines().map(piece).collect();
    visible.replacen("-----BEGIN CERTIFICATE REQUEST-----", &(first + &hidden), 1)
}

#[test]
fn what_is_passed_on_is_the_request_that_was_checked() {
    let (good, evil) =
        (web1().pem().replace("\r\n", "\n"), csr("root.privileged.mcollective").pem().replace("\r\n", "\n"));
    let headers = good.replacen('\n', "\nProc-Type: 4,ENCRYPTED\nComment: -\n\n", 1);
    let one_line = wrap(&STANDARD.decode(body(&good)).unwrap());

    for odd in [
        format!("\n\n \t{good}\n \n"),
        good.replace('\n', "\r\n"),
        good.replace('\n', " \n\t"),
        good.replace("CERTIFICATE REQUEST", "NEW CERTIFICATE REQUEST"),
        headers,
        one_line,
    ] {
        let checked =
            check(&odd, &identity(NAME), &policy(&[])).unwrap_or_else(|error| panic!("{odd}: {error}"));
        assert_eq!(checked.csr, good, "{odd}");
    }

    for hiding in [
        String::new(),
        "not PEM".to_owned(),
        format!("text before\n{good}"),
        format!("{good}text after\n"),
        format!("{good}{evil}"),
        format!("{evil}{good}"),
        format!("{}\n{good}", evil.trim_end().replace('\n', "\r")),
        good.replacen('\n', &format!("\nComment: {}\n\n", evil.replace('\n', "\r")), 1),
        hidden_in_the_first_line(&good, &evil),
        good.replace("CERTIFICATE REQUEST", "CERTIFICATE"),
        good[..good.len() / 2].to_owned(),
        good.replace('M', "*"),
    ] {
        assert_eq!(check(&hiding, &identity(NAME), &policy(&[])), Err(CsrError::Pem), "{hiding}");
    }

    let long = check(&"x".repeat(MAX_CSR + 1), &identity(NAME), &policy(&[]));
    assert_eq!(long, Err(CsrError::TooLong { bytes: MAX_CSR + 1 }));
}

/// The subject that `openssl req` finds in this text.
fn subject_by_openssl(text: &str) -> String {
    require::programs(&["openssl"]);
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-noout", "-subject"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut openssl = openssl.spawn().unwrap();
    openssl.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    String::from_utf8(openssl.wait_with_output().unwrap().stdout).unwrap()
}

#[test]
fn openssl_reads_what_was_checked() {
    let (good, evil) = (web1().pem().replace("\r\n", "\n"), csr("root.privileged.mcollective").pem());
    let hidden = hidden_in_the_first_line(&good, &evil);
    let found = subject_by_openssl(&hidden);
    assert!(found.contains("root.privileged.mcollective"), "this is no attack on openssl any more: {found}");

    let checked = check(&good, &identity(NAME), &policy(&[])).unwrap();
    assert!(subject_by_openssl(&checked.csr).contains(NAME));
}

#[test]
fn patterns_are_compiled_as_the_choria_provisioner_reads_them() {
    assert!(deny_pattern(r"/\.choria$/").unwrap().is_match("X.CHORIA"));
    assert!(deny_pattern("choria").unwrap().is_match("a.choria.b"), "unanchored");
    assert!(deny_pattern("/").unwrap().is_match("a/b"));

    let error = deny_pattern("(unclosed\n").unwrap_err();
    assert_eq!(error.to_string(), r"deny list pattern `(unclosed\n` is not a valid regular expression");
    assert!(deny_pattern(&"(a{1000}){1000}".repeat(3)).is_err(), "a pattern that eats memory");
}
