//! What modules need from and offer to each other: needs, bindings, items of collections, and lists of
//! consumers.

use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::json;
use quartermaster_kit::json::Limits;
use serde::{Deserialize, Serialize};

use super::message::{Fields, encode};
use super::value::Json;
use super::{FieldError, key};

/// A value that a module's templates refer to, recorded before it exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Need {
    pub node: String,
    pub module: String,
    /// The first part of the template's placeholder, `${KIND:NAME}`. Can be an unknown kind.
    pub kind: String,
    pub name: String,
    /// Who supplies values of this kind, such as the vault or a provider; `None` if nobody does.
    pub owner: Option<String>,
    /// The files and items (`item:<collection>`) that need the value, sorted.
    pub by: Vec<String>,
}

impl Need {
    /// The key of the need.
    ///
    /// # Errors
    /// The name is too long for a key.
    pub fn key(&self) -> Result<String, FieldError> {
        key::need_key(&self.node, &self.module, &self.kind, &self.name)
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a need.
    ///
    /// # Errors
    /// The value is not valid JSON, has the wrong fields, or exceeds [`Limits::FRAME`].
    pub fn read(value: &[u8]) -> Result<Self, FieldError> {
        json::object(value, &Limits::FRAME).map_err(|error| FieldError::json("", &error))
    }
}

/// What a provider offers to a module. Stored in `<provider>_bound` with the key
/// `<node>.<module>.<provision>[.<local>]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "state")]
pub enum Bound {
    /// The provider accepted the module.
    #[serde(rename = "bound")]
    Served(Served),
    /// The provider refused the module.
    #[serde(rename = "refused")]
    Refused { reason: String },
}

/// The values that the module can use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Served {
    /// The provider's name for the module.
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    pub known_as: Option<Json>,
    /// The user name for the module.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Json>,
    /// Other values by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub values: BTreeMap<String, Json>,
}

impl Served {
    /// Looks up the key of a placeholder. `as` and `user` are separate fields, all others are in `values`.
    pub fn get(&self, key: &str) -> Option<&Json> {
        match key {
            "as" => self.known_as.as_ref(),
            "user" => self.user.as_ref(),
            key => self.values.get(key),
        }
    }
}

impl Bound {
    pub fn read(value: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(value, &Limits::FRAME)?;

        match fields.required_text("state")?.as_str() {
            "refused" => Ok(Self::Refused { reason: fields.text("reason")?.unwrap_or_default() }),
            "bound" => {
                let values = match fields.object("values")? {
                    Some(inner) => {
                        inner.into_unread().map(|(name, value)| (name, Json::from(value))).collect()
                    }
                    None => BTreeMap::new(),
                };

                Ok(Self::Served(Served {
                    known_as: fields.take("as").map(Json::from),
                    user: fields.take("user").map(Json::from),
                    values,
                }))
            }
            _ => Err(fields.field_error("state", "must be `bound` or `refused`")),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }
}

/// An item of a collection, with all placeholders rendered. Stored in [`key::COLLECT`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionItem {
    pub node: String,
    pub collection: String,
    /// The module that contributes the item.
    pub contributor: String,
    pub text: String,
}

impl CollectionItem {
    /// The item's key.
    ///
    /// # Errors
    /// The name of the collection is too long for a key.
    pub fn key(&self) -> Result<String, FieldError> {
        key::collect_key(&self.node, &self.collection, &self.contributor)
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes an item.
    ///
    /// # Errors
    /// The item is not valid JSON, has the wrong fields, or belongs to another key.
    pub fn read(key: &str, value: &[u8]) -> Result<Self, FieldError> {
        let item: Self = json::object(value, &Limits::FRAME).map_err(|error| FieldError::json("", &error))?;

        // The broker's permissions only cover the key, so the content must not claim another origin.
        if item.key()? == key {
            Ok(item)
        } else {
            Err(FieldError::new("", "the entry's key belongs to a different collection item"))
        }
    }
}

/// A module that uses a provision. `${consumers:…}` is a JSON list of these.
#[derive(Clone, Copy, Serialize)]
pub struct Consumer<'a> {
    /// The module's machine.
    pub consumer: &'a str,
    pub module: &'a str,
    /// Distinguishes several uses of the same provision by one module; otherwise empty.
    pub local: &'a str,
    /// The credential's name in the vault; empty if there is no credential.
    pub credential: &'a str,
    /// The credential; empty if there is none.
    pub value: &'a str,
}

impl fmt::Debug for Consumer<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Consumer({}.{}/{}, [redacted])", self.consumer, self.module, self.local)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_need_is_written_as_the_page_shows() {
        let need = Need {
            node: "web1".to_owned(),
            module: "forge".to_owned(),
            kind: "bound".to_owned(),
            name: "postgres.main:host".to_owned(),
            owner: Some("postgres".to_owned()),
            by: vec!["/etc/forge/app.ini".to_owned()],
        };
        assert_eq!(need.key().as_deref(), Ok("web1.forge.bound.postgres=2Emain=3Ahost"));
        let text = r#"{"node":"web1","module":"forge","kind":"bound","name":"postgres.main:host","owner":"postgres","by":["/etc/forge/app.ini"]}"#;
        assert_eq!(String::from_utf8(need.encode()).unwrap(), text);
        assert_eq!(Need::read(text.as_bytes()), Ok(need.clone()));
        let nobody = Need { owner: None, ..need };
        assert!(String::from_utf8(nobody.encode()).unwrap().contains(r#""owner":null"#));
    }

    #[test]
    fn a_bound_entry_serves_its_members_and_its_values() {
        let text = r#"{"state":"bound","as":"forge_web1","user":"forge_web1","values":{"host":"db1.example","port":5432}}"#;
        let bound = Bound::read(text.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(bound.encode()).unwrap(), text);
        let Bound::Served(served) = bound else { panic!("it is bound") };
        for (key, expected) in [
            ("as", Some("\"forge_web1\"")),
            ("user", Some("\"forge_web1\"")),
            ("port", Some("5432")),
            ("x", None),
        ] {
            assert_eq!(served.get(key).map(Json::get), expected);
        }
    }

    #[test]
    fn a_refusal_carries_its_reason() {
        let text = r#"{"state":"refused","reason":"no room for another database"}"#;
        let bound = Bound::read(text.as_bytes()).unwrap();
        assert_eq!(bound, Bound::Refused { reason: "no room for another database".to_owned() });
        assert_eq!(String::from_utf8(bound.encode()).unwrap(), text);
    }

    #[test]
    fn other_entries_are_refused() {
        for text in ["", "{}", "[]", r#"{"state":"maybe"}"#, r#"{"state":"bound","values":[]}"#] {
            assert!(Bound::read(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn an_item_is_written_as_the_page_shows_and_belongs_to_its_key() {
        let item = CollectionItem {
            node: "web1".to_owned(),
            collection: "shell:zsh:normal".to_owned(),
            contributor: "forge".to_owned(),
            text: "export FORGE=…\n".to_owned(),
        };
        let text = r#"{"node":"web1","collection":"shell:zsh:normal","contributor":"forge","text":"export FORGE=…\n"}"#;
        assert_eq!(String::from_utf8(item.encode()).unwrap(), text);
        assert_eq!(CollectionItem::read("web1.shell=3Azsh=3Anormal.forge", text.as_bytes()), Ok(item));
        assert!(CollectionItem::read("web2.shell=3Azsh=3Anormal.forge", text.as_bytes()).is_err());
    }

    #[test]
    fn the_list_is_compact_and_in_the_order_given() {
        let credential = "pair/postgres/postgres/web1/forge/main";
        let one = Consumer { consumer: "web1", module: "forge", local: "main", credential, value: "k\"q" };
        let none = Consumer { consumer: "web2", module: "blog", local: "", credential: "", value: "" };
        assert_eq!(
            String::from_utf8(encode(&[one, none])).unwrap(),
            r#"[{"consumer":"web1","module":"forge","local":"main","credential":"pair/postgres/postgres/web1/forge/main","value":"k\"q"},{"consumer":"web2","module":"blog","local":"","credential":"","value":""}]"#
        );
        assert_eq!(encode(&Vec::<Consumer<'_>>::new()), b"[]");
        assert!(!format!("{one:?}").contains("k\"q"));
    }
}
