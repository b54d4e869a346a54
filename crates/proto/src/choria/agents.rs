//! Typed inputs and outputs of the actions that provisioning uses. Like in the Choria Provisioner, keys of
//! inputs are written in alphabetical order, and missing optional outputs get defaults.
//!
//! `token` in each input is the shared secret by which we prove ourselves to the server. So `Debug` shows no
//! field of an input, and its JSON is wiped when dropped.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::text::escape_bounded;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use crate::choria::fields::{self, FieldError};
use crate::choria::rpc::{RpcError, RpcReply, StatusCode};

/// The inputs of `choria_provision#jwt`, which returns the host's provisioning.jwt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JwtInput<'a> {
    #[serde(default, borrow)]
    pub token: Cow<'a, str>,
}

/// The inputs of `choria_provision#gen25519`, which makes the host create the key for its future token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gen25519Input<'a> {
    /// Text that the host signs with its new key, at most 64 characters.
    #[serde(default, borrow)]
    pub nonce: Cow<'a, str>,
    #[serde(default, borrow)]
    pub token: Cow<'a, str>,
}

/// The inputs of `choria_provision#gencsr`. Subject parts that are `None` are not sent.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CsrInput<'a> {
    #[serde(rename = "C", borrow, skip_serializing_if = "Option::is_none")]
    pub country: Option<Cow<'a, str>>,
    #[serde(rename = "L", borrow, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Cow<'a, str>>,
    #[serde(rename = "O", borrow, skip_serializing_if = "Option::is_none")]
    pub organisation: Option<Cow<'a, str>>,
    #[serde(rename = "OU", borrow, skip_serializing_if = "Option::is_none")]
    pub unit: Option<Cow<'a, str>>,
    /// Hosts accept and ignore it.
    #[serde(rename = "ST", borrow, skip_serializing_if = "Option::is_none")]
    pub state: Option<Cow<'a, str>>,
    /// Common name: the host's identity.
    #[serde(default, borrow)]
    pub cn: Cow<'a, str>,
    #[serde(default, borrow)]
    pub token: Cow<'a, str>,
}

/// The inputs of `choria_provision#configure`. All ten keys are always sent, empty when unused.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigureInput<'a> {
    /// File names ending in `.policy`, and their text.
    pub action_policies: Cow<'a, BTreeMap<String, String>>,
    /// PEM.
    #[serde(borrow)]
    pub ca: Cow<'a, str>,
    /// PEM.
    #[serde(borrow)]
    pub certificate: Cow<'a, str>,
    /// A JSON object of strings, encoded as text. See [`ConfigureInput::config_text`].
    #[serde(borrow)]
    pub config: Cow<'a, str>,
    /// Our X25519 public key in hex, sent together with `key`.
    #[serde(borrow)]
    pub ecdh_public: Cow<'a, str>,
    /// A private key for the host, encrypted with the secret from the X25519 exchange.
    #[serde(borrow)]
    pub key: Cow<'a, str>,
    /// File names ending in `.rego`, and their text.
    pub opa_policies: Cow<'a, BTreeMap<String, String>>,
    /// The token with which the host logs in once it is configured.
    #[serde(borrow)]
    pub server_jwt: Cow<'a, str>,
    /// The directory in which the host is to store its TLS files.
    #[serde(borrow)]
    pub ssldir: Cow<'a, str>,
    #[serde(borrow)]
    pub token: Cow<'a, str>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartInput<'a> {
    /// Seconds over which the restart is spread. 0 means 10; 1 restarts after exactly 2 s.
    #[serde(default)]
    pub splay: u32,
    #[serde(default, borrow)]
    pub token: Cow<'a, str>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownInput<'a> {
    #[serde(default, borrow)]
    pub token: Cow<'a, str>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateInput<'a> {
    /// Base URL of the releases.
    #[serde(default, borrow)]
    pub repository: Cow<'a, str>,
    #[serde(default, borrow)]
    pub token: Cow<'a, str>,
    #[serde(default, borrow)]
    pub version: Cow<'a, str>,
}

impl ConfigureInput<'_> {
    /// Encodes the configuration for the field `config`.
    pub fn config_text(configuration: &BTreeMap<String, String>) -> Zeroizing<String> {
        json::to_secret_text(configuration)
    }
}

macro_rules! input {
    ($($name:ident),*) => {$(
        impl $name<'_> {
            /// Encodes the inputs as JSON. The text is wiped when dropped.
            pub fn to_json(&self) -> Zeroizing<String> {
                json::to_secret_text(self)
            }
        }

        impl fmt::Debug for $name<'_> {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )*};
}

input!(JwtInput, Gen25519Input, CsrInput, ConfigureInput, RestartInput, ShutdownInput, UpdateInput);

/// Decodes the inputs of an action like a host: ignores unknown keys, and uses empty values for missing ones.
///
/// # Errors
/// [`RpcError::Json`] if `data` is not an object with these fields. A host answers with status 4 then.
pub fn decode_input<'de, T: Deserialize<'de>>(data: &'de RawValue) -> Result<T, RpcError> {
    json::object(data.get().as_bytes(), &Limits::FRAME).map_err(RpcError::Json)
}

#[derive(Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct JwtReply {
    /// The host's provisioning.jwt, as stored on its disk. Empty if missing.
    pub jwt: String,
    /// The host's new X25519 public key: 64 hex characters if valid, empty if missing.
    pub ecdh_public: String,
}

impl fmt::Debug for JwtReply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `jwt` contains the shared provisioning token in clear text.
        out.debug_struct("JwtReply").field("ecdh_public", &self.ecdh_public).finish_non_exhaustive()
    }
}

/// The outputs of `choria_provision#gen25519`, also part of the helper's input. Missing fields are empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gen25519Reply {
    /// The host's new Ed25519 public key: 64 hex characters if valid.
    pub public_key: String,
    /// Directory where the host stores the seed.
    pub directory: String,
    /// Signature of the nonce by the new key: 128 hex characters if valid.
    pub signature: String,
}

/// The outputs of `choria_provision#gencsr`, also a part of the helper's input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsrReply {
    /// PEM.
    pub csr: String,
    /// The public key of the request: a PEM block `PUBLIC KEY` with a PKCS#1 key.
    pub public_key: String,
    /// Directory where the host stores its TLS files.
    pub ssldir: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct InventoryReply {
    pub version: String,
    /// Whether the host supports `release_update`; false if missing.
    #[serde(default)]
    pub upgradable: bool,
    /// All outputs, unchanged.
    #[serde(skip)]
    pub raw: Box<RawValue>,
}

/// The output of `configure`, `restart`, `shutdown` and `release_update`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct MessageReply {
    /// What the host did, in its own words.
    pub message: String,
}

pub trait ActionOutput: DeserializeOwned {
    /// `data` is within the limits.
    fn decode(data: &RawValue) -> Result<Self, FieldError> {
        fields::decode(data.get())
    }
}

impl ActionOutput for JwtReply {}
impl ActionOutput for CsrReply {}
impl ActionOutput for MessageReply {}

impl ActionOutput for InventoryReply {
    fn decode(data: &RawValue) -> Result<Self, FieldError> {
        Ok(Self { raw: data.to_owned(), ..fields::decode(data.get())? })
    }
}

/// A host may omit the fields of a [`Gen25519Reply`], but stored data must have them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Gen25519Outputs {
    public_key: String,
    directory: String,
    signature: String,
}

impl ActionOutput for Gen25519Reply {
    fn decode(data: &RawValue) -> Result<Self, FieldError> {
        let Gen25519Outputs { public_key, directory, signature } = fields::decode(data.get())?;
        Ok(Self { public_key, directory, signature })
    }
}

/// Decodes the outputs of a successful action.
///
/// # Errors
/// [`RpcError::Refused`] for any status except 0, and [`RpcError::Output`] for the first invalid field.
pub fn decode_output<T: ActionOutput>(reply: &RpcReply) -> Result<T, RpcError> {
    if reply.statuscode != StatusCode::Ok {
        let message = escape_bounded(&reply.statusmsg, 200);
        return Err(RpcError::Refused { code: reply.statuscode, message });
    }

    json::check(reply.data.get().as_bytes(), &Limits::FRAME).map_err(RpcError::Json)?;
    T::decode(&reply.data).map_err(RpcError::Output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(text: &str) -> Box<RawValue> {
        RawValue::from_string(text.to_owned()).unwrap()
    }

    #[test]
    fn keys_are_written_in_the_order_of_the_peer() {
        assert_eq!(*JwtInput { token: "t".into() }.to_json(), r#"{"token":"t"}"#);
        assert_eq!(
            *Gen25519Input { nonce: "n".into(), token: "t".into() }.to_json(),
            r#"{"nonce":"n","token":"t"}"#
        );
        assert_eq!(*RestartInput { splay: 1, token: "t".into() }.to_json(), r#"{"splay":1,"token":"t"}"#);
        assert_eq!(*ShutdownInput { token: "t".into() }.to_json(), r#"{"token":"t"}"#);
        assert_eq!(
            *UpdateInput { repository: "r".into(), token: "t".into(), version: "v".into() }.to_json(),
            r#"{"repository":"r","token":"t","version":"v"}"#
        );

        let csr = CsrInput {
            country: Some("MT".into()),
            unit: Some("x".into()),
            cn: "n1".into(),
            token: "t".into(),
            ..CsrInput::default()
        };

        assert_eq!(*csr.to_json(), r#"{"C":"MT","OU":"x","cn":"n1","token":"t"}"#);
    }

    #[test]
    fn configure_always_writes_all_ten_keys() {
        assert_eq!(
            *ConfigureInput::default().to_json(),
            r#"{"action_policies":{},"ca":"","certificate":"","config":"","ecdh_public":"","key":"","opa_policies":{},"server_jwt":"","ssldir":"","token":""}"#
        );
    }

    #[test]
    fn the_configuration_travels_as_text_with_sorted_keys() {
        let configuration =
            BTreeMap::from([("b".to_owned(), "1".to_owned()), ("a".to_owned(), "\"".to_owned())]);
        assert_eq!(*ConfigureInput::config_text(&configuration), r#"{"a":"\"","b":"1"}"#);
    }

    #[test]
    fn a_host_reads_what_was_written() {
        let written = raw(&Gen25519Input { nonce: "n\n".into(), token: "t".into() }.to_json());
        let read: Gen25519Input<'_> = decode_input(&written).unwrap();
        assert_eq!((read.nonce.as_ref(), read.token.as_ref()), ("n\n", "t"));
    }

    #[test]
    fn absent_arguments_are_empty_and_wrong_ones_refused() {
        assert_eq!(decode_input::<RestartInput<'_>>(&raw(r#"{"other":1}"#)).unwrap().splay, 0);
        for text in [r#"{"splay":1.5}"#, r#"{"splay":-1}"#, r#"{"splay":"1"}"#, "[1,\"t\"]", "null"] {
            assert!(decode_input::<RestartInput<'_>>(&raw(text)).is_err(), "{text}");
        }

        let configured = raw(r#"{"config":"{}","token":"t"}"#);
        assert_eq!(decode_input::<ConfigureInput<'_>>(&configured).unwrap().config, "{}");
    }

    #[test]
    fn tokens_do_not_show_in_debug_output() {
        assert_eq!(format!("{:?}", JwtInput { token: "s3cret".into() }), "JwtInput { .. }");
    }

    fn reply(statuscode: StatusCode, statusmsg: &str, data: &str) -> RpcReply {
        RpcReply {
            action: "x".to_owned(),
            statuscode,
            statusmsg: statusmsg.to_owned(),
            data: RawValue::from_string(data.to_owned()).unwrap(),
        }
    }

    fn good<T: ActionOutput>(data: &str) -> T {
        decode_output(&reply(StatusCode::Ok, "OK", data)).unwrap()
    }

    fn bad<T: ActionOutput + fmt::Debug>(data: &str, expected: &str) {
        let error = decode_output::<T>(&reply(StatusCode::Ok, "OK", data)).expect_err(data);
        let shown = error.to_string();
        assert!(shown.starts_with(expected) && !shown.contains("s3cret"), "{shown}");
    }

    #[test]
    fn defaults_stand_in_for_what_may_be_absent() {
        assert_eq!(good::<JwtReply>("{}"), JwtReply { jwt: String::new(), ecdh_public: String::new() });
        assert_eq!(good::<JwtReply>(r#"{"jwt":"a"}"#).jwt, "a");
        assert_eq!(
            good::<Gen25519Reply>(r#"{"directory":"/etc"}"#),
            Gen25519Reply {
                public_key: String::new(),
                directory: "/etc".to_owned(),
                signature: String::new()
            }
        );
        assert!(!good::<InventoryReply>(r#"{"version":"1"}"#).upgradable);
    }

    #[test]
    fn what_has_no_default_must_be_there() {
        bad::<MessageReply>("{}", "missing field `message`");
        bad::<InventoryReply>("{}", "missing field `version`");
        bad::<CsrReply>(r#"{"csr":"","public_key":""}"#, "missing field `ssldir`");
    }

    #[test]
    fn wrong_types_are_named() {
        bad::<MessageReply>(r#"{"message":7}"#, "`message`: invalid type integer, expected a string");
        bad::<MessageReply>(r#"{"message":null}"#, "`message`: invalid type null, expected a string");
        bad::<JwtReply>(r#"{"jwt":["a"]}"#, "`jwt`: invalid type sequence, expected a string");
        bad::<Gen25519Reply>(r#"{"public_key":{}}"#, "`public_key`: invalid type map, expected a string");
        bad::<InventoryReply>(
            r#"{"version":"1","upgradable":"s3cret"}"#,
            "`upgradable`: invalid type string, expected a boolean",
        );
        bad::<MessageReply>("[]", "invalid type sequence, expected an object");
        bad::<MessageReply>("\"\"", "invalid type string, expected an object");
        bad::<MessageReply>(r#"{"message":"\ud800"}"#, "`message`: ");
        bad::<JwtReply>(r#"{"jwt":"s3cret","jwt":"b"}"#, "duplicate field `jwt`");
    }

    #[test]
    fn a_refusal_carries_the_words_of_the_host_without_control_characters() {
        let error =
            decode_output::<MessageReply>(&reply(StatusCode::Aborted, "no\n\u{1b}[2J", "{}")).unwrap_err();
        assert_eq!(error.to_string(), "refused with status 1: no\\n\\u{1b}[2J");

        let long = decode_output::<MessageReply>(&reply(StatusCode::InvalidData, &"x".repeat(9999), "{}"))
            .unwrap_err();
        assert!(long.to_string().chars().count() < 300);
    }

    #[test]
    fn the_lock_refusal_is_told_apart() {
        let busy = |code, text| {
            decode_output::<MessageReply>(&reply(code, text, "{}")).unwrap_err().is_lock_refusal()
        };
        assert!(busy(StatusCode::Aborted, "Could not obtain provisioning lock"));
        assert!(!busy(StatusCode::Aborted, "Incorrect provision token supplied"));
        assert!(!busy(StatusCode::InvalidData, "Could not obtain provisioning lock"));
    }

    #[test]
    fn an_inventory_keeps_its_text() {
        let text = r#"{"version":"0.29.4","facts":{"n":18446744073709551616}}"#;
        assert_eq!(good::<InventoryReply>(text).raw.get(), text);
    }

    #[test]
    fn a_token_does_not_show_in_debug_output() {
        assert!(!format!("{:?}", good::<JwtReply>(r#"{"jwt":"s3cret"}"#)).contains("s3cret"));
    }
}
