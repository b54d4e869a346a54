//! Encodes replies, including the wrong ones of hostile or broken servers. Each malformation is defined once,
//! with description and effect.
//!
//! Emulated servers send them to test the provisioner. A Choria reply has layers: the *outputs* of an action are the
//! `data` of an RPC payload, which is inside a reply with sender and request ID. That is wrapped with its hash
//! (`secure`), and again in the *transport*, whose bytes are the published *frame*.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ValueEnum as _;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::envelope::{OpenRequest, Reply, open_reply, seal_reply, seal_signed_reply};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::{Generation, envelope};
use rcgen::string::Ia5String;
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, KeyUsagePurpose, SanType};
use serde_json::{Map, Value, json};

use super::agents::Refusal;
use super::network::{Network, encode, encode_header, pem_encode, sign};
use super::server::EmulatedServer;

/// Choria lets a certificate with such a name act for others, so the provisioner must never accept it from a
/// server.
const PRIVILEGED_NAME: &str = "ops.privileged.choria";
/// Almost the maximum that fits into the broker's limit of 1 MiB after the three base64 encodings of
/// protocol 2.
const FILLER_SIZE: usize = 400 * 1024;
const NESTING_DEPTH: usize = 100_000;
const DAY: i64 = 86_400;

/// A wrong reply. `--fault` takes the name in snake case, and docs/benchmarks.md lists the names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Malformation {
    /// Outputs of wrong JSON types
    WrongTypes,
    /// Every output is null
    NullOutputs,
    /// Status 0 without outputs
    MissingOutputs,
    /// `data` is an array
    DataNotObject,
    /// An undefined status code
    UnknownStatus,
    /// A 64 KiB error with control characters
    HostileText,
    /// 400 KiB of filler
    Oversized,
    /// The payload is not JSON
    NotJson,
    /// Arrays nested 100,000 deep
    DeepJson,
    /// Another server as sender
    WrongSender,
    /// Another request's ID
    WrongRequest,
    /// Another agent
    WrongAgent,
    /// The other protocol version
    OtherGeneration,
    /// Null transport `headers`
    HeadersNull,
    /// No transport `headers`
    HeadersMissing,
    /// A wrong hash
    BadHash,
    /// A truncated transport
    Truncated,
    /// The transport's data is not base64
    BadBase64,
    /// An empty message
    EmptyFrame,
    /// Algorithm `none`
    JwtAlgNone,
    /// HS256, with the verification key as secret
    JwtHs256,
    /// RS256 instead of Ed25519
    JwtRs256,
    /// An expired token
    JwtExpired,
    /// A future token
    JwtNotYetValid,
    /// A token for another purpose
    JwtWrongPurpose,
    /// Signed with another key
    JwtOtherKey,
    /// Not a token
    JwtGarbage,
    /// An empty token
    JwtEmpty,
    /// A 31-byte X25519 key
    EcdhShort,
    /// The all-zero X25519 key
    EcdhZero,
    /// A non-hexadecimal X25519 key
    EcdhNotHex,
    /// A 31-byte key
    PublicKeyShort,
    /// A 33-byte key
    PublicKeyLong,
    /// A non-hexadecimal key
    PublicKeyNotHex,
    /// A signature over a different nonce
    SignatureWrong,
    /// A 63-byte signature
    SignatureShort,
    /// Not PEM
    NonPemCsr,
    /// PEM around other bytes
    CsrGarbage,
    /// An invalid signature
    CsrBadProof,
    /// Another server's common name
    CsrWrongName,
    /// A privileged DNS name
    CsrPrivilegedName,
    /// One in capitals
    CsrPrivilegedUpper,
    /// One with a trailing dot
    CsrPrivilegedDot,
    /// One followed by NUL
    CsrPrivilegedNul,
    /// One in an e-mail address
    CsrPrivilegedEmail,
    /// One in a URI
    CsrPrivilegedUri,
    /// One in a directory name
    CsrPrivilegedDirectory,
    /// One in an otherName
    CsrPrivilegedOther,
    /// A request for a CA certificate
    CsrCa,
    /// Certificate signing without the CA flag
    CsrCertSign,
    /// An unknown critical extension
    CsrUnknownCritical,
    /// No `version`
    MissingVersion,
}

type Object = Map<String, Value>;

/// What a malformation changes.
pub(super) enum ReplyChange {
    /// An output of this action: its name and new value.
    Output(&'static str, &'static str, String),
    /// The outputs of this action.
    Outputs(&'static str, fn(&mut Object)),
    /// The provisioning token in the reply to `jwt`. It stays valid if the network's signing key is unknown.
    Token(fn(&Network) -> Option<String>),
    /// The contents of the certificate request in the reply to `gencsr`.
    Request(fn(&mut CertificateParams) -> Result<(), rcgen::Error>),
    /// Any reply, before it is encoded.
    Reply(fn(&mut envelope::Reply)),
    /// Any reply, as published.
    Frame(fn(Vec<u8>) -> Vec<u8>),
}

impl Malformation {
    /// As used by `--fault`.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_default(|value| value.get_name().to_owned())
    }

    /// The only action in whose replies it can occur; `None` for all actions.
    pub fn action(self) -> Option<&'static str> {
        match self.change() {
            ReplyChange::Output(action, ..) | ReplyChange::Outputs(action, _) => Some(action),
            ReplyChange::Token(_) => Some("jwt"),
            ReplyChange::Request(_) => Some("gencsr"),
            ReplyChange::Reply(_) | ReplyChange::Frame(_) => None,
        }
    }

    #[expect(clippy::too_many_lines, reason = "one short entry for each malformation")]
    pub(super) fn change(self) -> ReplyChange {
        use ReplyChange::{Frame, Output, Outputs, Reply, Request, Token};
        match self {
            Self::WrongTypes => Reply(|reply| {
                edit_outputs(reply, |outputs| {
                    outputs.values_mut().for_each(|value| *value = other_type(value));
                });
            }),
            Self::NullOutputs => Reply(|reply| {
                edit_outputs(reply, |outputs| outputs.values_mut().for_each(|value| *value = Value::Null));
            }),
            Self::MissingOutputs => Reply(|reply| edit_outputs(reply, Map::clear)),
            Self::Oversized => {
                Reply(|reply| edit_outputs(reply, |all| set(all, "filler", "x".repeat(FILLER_SIZE))))
            }
            Self::DataNotObject => Reply(|reply| {
                edit(&mut reply.payload, |rpc| set(rpc, "data", json!(["not", "an", "object"])));
            }),
            Self::UnknownStatus => Reply(|reply| edit(&mut reply.payload, |rpc| set(rpc, "statuscode", 99))),
            Self::HostileText => Reply(|reply| {
                let filler = "x".repeat(64 * 1024);
                edit(&mut reply.payload, |rpc| {
                    set(rpc, "statuscode", 1);
                    set(
                        rpc,
                        "statusmsg",
                        format!("no\r\nlevel=fatal msg=\"injected\"\u{1b}[31m\u{0}{filler}"),
                    );
                });
            }),
            Self::NotJson => Reply(|reply| reply.payload = b"this is not JSON".to_vec()),
            Self::DeepJson => Reply(|reply| {
                let outputs = format!("{}{}", "[".repeat(NESTING_DEPTH), "]".repeat(NESTING_DEPTH));
                let rpc = format!(r#"{{"action":"x","statuscode":0,"statusmsg":"OK","data":{outputs}}}"#);
                reply.payload = rpc.into_bytes();
            }),
            Self::WrongSender => Reply(|reply| "somebody.else.example.net".clone_into(&mut reply.sender)),
            Self::WrongRequest => Reply(|reply| reply.request = reply.request.chars().rev().collect()),
            Self::WrongAgent => Reply(|reply| "scout".clone_into(&mut reply.agent)),
            Self::OtherGeneration => Frame(other_generation),
            Self::HeadersNull => {
                Frame(|frame| edited(frame, |transport| set(transport, "headers", Value::Null)))
            }
            Self::HeadersMissing => Frame(|frame| {
                edited(frame, |transport| {
                    transport.remove("headers");
                })
            }),
            Self::BadHash => Frame(|frame| {
                edited(frame, |transport| {
                    let secure = transport.get("data").and_then(Value::as_str);
                    let secure = secure.and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
                    let secure = edited(secure, |secure| set(secure, "hash", STANDARD.encode([7_u8; 32])));
                    set(transport, "data", STANDARD.encode(secure));
                })
            }),
            Self::Truncated => Frame(|mut frame| {
                frame.truncate(frame.len() / 2);
                frame
            }),
            Self::BadBase64 => {
                Frame(|frame| edited(frame, |transport| set(transport, "data", "*** no base64 ***")))
            }
            Self::EmptyFrame => Frame(|_| Vec::new()),
            Self::JwtAlgNone => {
                Token(|network| Some(format!("{}.{}.", encode_header("none"), network.encoded_claims())))
            }
            Self::JwtHs256 => Token(|network| {
                // Like an attacker who only knows the file with the public key.
                let secret = hex::encode(network.signing_key()?.verifying_key().to_bytes());
                let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, secret.as_bytes());
                let text = format!("{}.{}", encode_header("HS256"), network.encoded_claims());
                Some(format!("{text}.{}", encode(aws_lc_rs::hmac::sign(&key, text.as_bytes()).as_ref())))
            }),
            Self::JwtRs256 => Token(|network| {
                let claims = network.encoded_claims();
                Some(format!("{}.{claims}.{}", encode_header("RS256"), encode(&[0x5a; 256])))
            }),
            Self::JwtExpired => Token(|network| {
                network.signed(|claims| {
                    let issued = claims.get("iat").and_then(Value::as_i64).unwrap_or_default();
                    set(claims, "nbf", issued - DAY);
                    set(claims, "exp", issued - 3600);
                })
            }),
            Self::JwtNotYetValid => Token(|network| {
                network.signed(|claims| {
                    let expires = claims.get("exp").and_then(Value::as_i64).unwrap_or_default();
                    set(claims, "nbf", expires - 3600);
                })
            }),
            Self::JwtWrongPurpose => {
                // The subject repeats the purpose.
                Token(|network| {
                    network.signed(|claims| {
                        set(claims, "purpose", "choria_server");
                        set(claims, "sub", "choria_server");
                    })
                })
            }
            Self::JwtOtherKey => Token(|network| {
                let other = ed25519_dalek::SigningKey::from_bytes(
                    &network.signing_key()?.to_bytes().map(|byte| byte ^ 0x5a),
                );
                Some(sign(&Value::Object(network.decoded_claims()?), &other))
            }),
            Self::JwtGarbage => Token(|_| Some("this is not a token".to_owned())),
            Self::JwtEmpty => Token(|_| Some(String::new())),
            Self::EcdhShort => Output("jwt", "ecdh_public", "ab".repeat(31)),
            Self::EcdhZero => Output("jwt", "ecdh_public", "00".repeat(32)),
            Self::EcdhNotHex => Output("jwt", "ecdh_public", "zz".repeat(32)),
            Self::PublicKeyShort => Output("gen25519", "public_key", "ab".repeat(31)),
            Self::PublicKeyLong => Output("gen25519", "public_key", "ab".repeat(33)),
            Self::PublicKeyNotHex => Output("gen25519", "public_key", "zz".repeat(32)),
            Self::SignatureWrong => Output("gen25519", "signature", "ab".repeat(64)),
            Self::SignatureShort => Output("gen25519", "signature", "ab".repeat(63)),
            Self::NonPemCsr => Output("gencsr", "csr", "no certificate request at all\n".to_owned()),
            Self::CsrGarbage => {
                let der = [0x30, 0x82, 0xff, 0xff, 1, 2, 3];
                Output("gencsr", "csr", pem_encode("CERTIFICATE REQUEST", &der))
            }
            Self::CsrBadProof => Outputs("gencsr", |outputs| {
                let request =
                    outputs.get("csr").and_then(Value::as_str).and_then(|text| pem::parse(text).ok());
                let mut der = request.map_or_default(pem::Pem::into_contents);
                // The signature is the last field of the request.
                if let Some(byte) = der.last_mut() {
                    *byte ^= 1;
                }
                set(outputs, "csr", pem_encode("CERTIFICATE REQUEST", &der));
            }),
            Self::CsrWrongName => Request(|request| {
                request.distinguished_name.push(DnType::CommonName, "somebody.else.example.net");
                Ok(())
            }),
            Self::CsrPrivilegedName => Request(|request| add_dns_name(request, PRIVILEGED_NAME)),
            Self::CsrPrivilegedUpper => {
                Request(|request| add_dns_name(request, &PRIVILEGED_NAME.to_uppercase()))
            }
            Self::CsrPrivilegedDot => {
                Request(|request| add_dns_name(request, &format!("{PRIVILEGED_NAME}.")))
            }
            Self::CsrPrivilegedNul => {
                Request(|request| add_dns_name(request, &format!("{PRIVILEGED_NAME}\0.example.net")))
            }
            Self::CsrPrivilegedEmail => Request(|request| {
                let address = Ia5String::try_from(format!("root@{PRIVILEGED_NAME}"))?;
                request.subject_alt_names.push(SanType::Rfc822Name(address));
                Ok(())
            }),
            Self::CsrPrivilegedUri => Request(|request| {
                let address = Ia5String::try_from(format!("https://{PRIVILEGED_NAME}:443/x"))?;
                request.subject_alt_names.push(SanType::URI(address));
                Ok(())
            }),
            Self::CsrPrivilegedDirectory => Request(|request| {
                // GeneralNames with a directoryName that has one common name. rcgen can't write it.
                let name = [der(0x06, &[0x55, 0x04, 0x03]), der(0x0c, PRIVILEGED_NAME.as_bytes())].concat();
                let name = der(0x30, &der(0xa4, &der(0x30, &der(0x31, &der(0x30, &name)))));
                request.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 17], name));
                Ok(())
            }),
            Self::CsrPrivilegedOther => Request(|request| {
                let principal = vec![1, 3, 6, 1, 4, 1, 311, 20, 2, 3];
                request.subject_alt_names.push(SanType::OtherName((principal, PRIVILEGED_NAME.into())));
                Ok(())
            }),
            Self::CsrCa => Request(|request| {
                request.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                Ok(())
            }),
            Self::CsrCertSign => Request(|request| {
                request.key_usages = vec![KeyUsagePurpose::KeyCertSign];
                Ok(())
            }),
            Self::CsrUnknownCritical => Request(|request| {
                let number = [1, 3, 6, 1, 4, 1, 99_999, 1];
                let mut unknown = CustomExtension::from_oid_content(&number, der(0x05, &[]));
                unknown.set_criticality(true);
                request.custom_extensions.push(unknown);
                Ok(())
            }),
            Self::MissingVersion => Outputs("inventory", |outputs| {
                outputs.remove("version");
            }),
        }
    }
}

fn set(object: &mut Object, name: &str, value: impl Into<Value>) {
    object.insert(name.to_owned(), value.into());
}

/// Changes a JSON object in place. Leaves anything else as it is.
pub(super) fn edit(json: &mut Vec<u8>, change: impl FnOnce(&mut Object)) {
    if let Ok(Value::Object(mut object)) = serde_json::from_slice(json) {
        change(&mut object);
        *json = Value::Object(object).to_string().into_bytes();
    }
}

fn edited(mut json: Vec<u8>, change: impl FnOnce(&mut Object)) -> Vec<u8> {
    edit(&mut json, change);
    json
}

pub(super) fn edit_outputs(reply: &mut envelope::Reply, change: impl FnOnce(&mut Object)) {
    edit(&mut reply.payload, |rpc| {
        if let Some(Value::Object(outputs)) = rpc.get_mut("data") {
            change(outputs);
        }
    });
}

fn other_type(value: &Value) -> Value {
    match value {
        Value::String(_) => json!(42),
        Value::Number(_) => json!("42"),
        Value::Bool(_) => json!("yes"),
        Value::Array(_) => json!({"0": "first"}),
        Value::Object(_) => json!(["an", "array"]),
        Value::Null => json!({}),
    }
}

fn other_generation(frame: Vec<u8>) -> Vec<u8> {
    let Ok(open) = open_reply(&frame) else { return frame };
    let other = match open.generation {
        Generation::V1 => Generation::V2,
        Generation::V2 => Generation::V1,
    };
    seal_reply(other, &open.reply, Some(["broker", &open.reply.sender, "broker"])).unwrap_or_default()
}

fn add_dns_name(request: &mut CertificateParams, name: &str) -> Result<(), rcgen::Error> {
    request.subject_alt_names.push(SanType::DnsName(name.to_owned().try_into()?));
    Ok(())
}

/// Encodes one DER value. All values here are shorter than 128 bytes.
fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![tag, u8::try_from(content.len()).unwrap_or(0x7f)];
    bytes.extend_from_slice(content);
    bytes
}

/// The RPC payload of a reply; `None` for no reply. The outputs are JSON text, so that numbers keep their
/// digits.
pub(super) fn payload(action: &str, result: &Result<String, Refusal>) -> Option<Vec<u8>> {
    let (code, text, data) = match result {
        Ok(outputs) => (0, "OK", outputs.as_str()),
        Err(Refusal::Error(code, text)) => (*code, text.as_str(), "{}"),
        Err(Refusal::Silent) => return None,
    };
    let (action, text) = (json!(action), json!(text));
    let payload =
        format!("{{\"action\":{action},\"statuscode\":{code},\"statusmsg\":{text},\"data\":{data}}}");
    Some(payload.into_bytes())
}

/// A different but valid payload, as if another sender replied too.
pub(super) fn other_payload(payload: &[u8]) -> Option<Vec<u8>> {
    let mut value: Value = serde_json::from_slice(payload).ok()?;
    value.get_mut("data")?.as_object_mut()?.insert("answered_by".to_owned(), json!("another"));
    serde_json::to_vec(&value).ok()
}

/// Encodes `payload` as the reply to `open`.
pub(super) fn seal(
    server: &EmulatedServer,
    open: &OpenRequest,
    payload: Vec<u8>,
    malformation: Option<Malformation>,
    now: WallClock,
) -> Vec<u8> {
    let mut reply = Reply {
        request: open.request.id.clone(),
        sender: server.current_identity().to_owned(),
        agent: open.request.agent.clone(),
        time: now,
        payload,
    };
    let settings = server.settings();
    let change = malformation.map(Malformation::change);
    match &change {
        Some(ReplyChange::Reply(change)) => change(&mut reply),
        Some(ReplyChange::Outputs(_, change)) => edit_outputs(&mut reply, change),
        Some(ReplyChange::Output(_, name, value)) => set_output(&mut reply, name, value),
        Some(ReplyChange::Token(token)) => {
            if let Some(token) = token(&settings.network) {
                set_output(&mut reply, "jwt", &token);
            }
        }
        // A certificate request was changed when it was made, and a frame is changed below.
        Some(ReplyChange::Request(_) | ReplyChange::Frame(_)) | None => {}
    }
    let hop = settings.brokers.first().map_or("", String::as_str);
    let hop = Some([hop, &reply.sender, hop]);
    // Only a provisioned server has a token of its own with which it can sign.
    let frame = match server.memory.serving.as_ref().and_then(|serving| serving.credentials.as_ref()) {
        Some((token, seed)) if open.generation == Generation::V2 => {
            seal_signed_reply(&reply, &SigningKey::from_seed(seed), token, hop)
        }
        // Protocol 1 can't carry a payload that isn't text. Such a reply is sent empty, which is malformed
        // too.
        _ => seal_reply(open.generation, &reply, hop).unwrap_or_default(),
    };
    if let Some(ReplyChange::Frame(change)) = change { change(frame) } else { frame }
}

fn set_output(reply: &mut Reply, name: &str, value: &str) {
    edit_outputs(reply, |outputs| {
        outputs.insert(name.to_owned(), value.into());
    });
}
