//! Values that are only partly known, and the check of their types.
//!
//! Expressions in the configuration are checked before anything runs. At that time, a value such as the
//! output of an earlier step is only known by its declared type.

use std::collections::BTreeMap;

use quartermaster_kit::provider::{Field, Members, Segment, Type, Value, validate};

use super::{Checked, collect, error_at_root, map_items, map_members};

/// Maximum number of names in an error message.
const MAX_NAMES: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartialValue {
    Known(Value),
    Unknown(Type),
    /// A list with at least one item that isn't completely known.
    List(Vec<PartialValue>),
    /// An object with at least one member that isn't completely known.
    Object(BTreeMap<String, PartialValue>),
}

impl PartialValue {
    /// Creates a list. The result is `Known` if all items are.
    pub(super) fn list(items: Vec<Self>) -> Self {
        let known: Option<Vec<Value>> = items.iter().map(|item| item.known().cloned()).collect();
        known.map_or(Self::List(items), |items| Self::Known(items.into()))
    }

    /// Creates an object. The result is `Known` if all members are.
    pub(super) fn object(members: BTreeMap<String, Self>) -> Self {
        let known: Option<Members> =
            members.iter().map(|(name, part)| Some((name.clone(), part.known()?.clone()))).collect();
        known.map_or(Self::Object(members), |members| Self::Known(members.into()))
    }

    pub const fn known(&self) -> Option<&Value> {
        if let Self::Known(value) = self { Some(value) } else { None }
    }

    /// The type, as far as it is known. Lists become tuples, and null becomes `any`.
    pub fn ty(&self) -> Type {
        let known = |value: &Value| Self::Known(value.clone()).ty();
        match self {
            Self::Unknown(ty) => ty.clone(),
            Self::Known(Value::Null) => Type::Any,
            Self::Known(Value::Bool(_)) => Type::Bool,
            Self::Known(Value::Number(_)) => Type::Number,
            Self::Known(Value::String(_)) => Type::String,
            Self::Known(Value::List(items)) => Type::Tuple(items.iter().map(known).collect()),
            Self::Known(Value::Object(members)) => {
                object_type(members.iter().map(|(name, value)| (name.clone(), known(value))))
            }
            Self::List(items) => Type::Tuple(items.iter().map(Self::ty).collect()),
            Self::Object(members) => {
                object_type(members.iter().map(|(name, part)| (name.clone(), part.ty())))
            }
        }
    }

    /// Returns the part at this path. With `null_has_parts`, every part of null is null, as needed for the
    /// outputs of a step that was skipped.
    pub(super) fn at(&self, path: &[Segment], null_has_parts: bool) -> Result<Self, LookupError> {
        let Self::Known(value) = self else {
            return path.iter().try_fold(self.ty(), type_of_part).map(Self::Unknown);
        };

        let mut at = value;
        for segment in path {
            at = match (at, segment) {
                (Value::Null, _) if null_has_parts => return Ok(Self::Known(Value::Null)),
                (Value::Object(members), Segment::Key(name)) => members.get(name),
                (Value::List(items), Segment::Index(index)) => items.get(*index),
                _ => None,
            }
            .ok_or(LookupError::Missing)?;
        }

        Ok(Self::Known(at.clone()))
    }

    /// Checks whether the value can be converted to this type.
    ///
    /// # Errors
    /// What is certainly wrong, with its paths. Contains no values, which may be secret.
    pub fn check(&self, ty: &Type) -> Checked<()> {
        let unknown = |ty: &Type| Self::Unknown(ty.clone());
        match (self, ty) {
            (Self::Known(value), _) => validate(ty, value).map(drop),
            (_, Type::Any) | (Self::Unknown(Type::Any), _) => Ok(()),
            // Tuples and objects of which only the type is known are checked part by part.
            (Self::Unknown(Type::Tuple(types)), _) => {
                Self::List(types.iter().map(unknown).collect()).check(ty)
            }
            (Self::Unknown(Type::Object(fields)), _) => {
                let members = fields.iter().map(|(name, field)| (name.clone(), unknown(&field.ty)));
                Self::Object(members.collect()).check(ty)
            }
            (Self::List(items), Type::List(item) | Type::Set(item)) => {
                map_items(items, |part| part.check(item)).map(drop)
            }
            (Self::List(items), Type::Tuple(types)) if items.len() == types.len() => {
                map_items(items.iter().zip(types), |(part, ty)| part.check(ty)).map(drop)
            }
            (Self::Object(members), Type::Map(item)) => {
                map_members(members, |part| part.check(item)).map(drop)
            }
            (Self::Object(members), Type::Object(fields)) => collect(check_fields(members, fields)).map(drop),
            // All items have one type, so one check covers them. `[0]` and `*` stand for any in the error.
            (Self::Unknown(Type::List(from) | Type::Set(from)), Type::List(to) | Type::Set(to)) => {
                collect([(Segment::Index(0), unknown(from).check(to))]).map(drop)
            }
            (Self::Unknown(Type::Map(from)), Type::Map(to)) => {
                collect([(Segment::Key("*".to_owned()), unknown(from).check(to))]).map(drop)
            }
            (Self::Unknown(from), to) if may_convert(from, to) => Ok(()),
            _ => Err(error_at_root(format!(
                "expected {}, found {}",
                with_article(ty),
                with_article(&self.ty())
            ))),
        }
    }
}

fn object_type(fields: impl Iterator<Item = (String, Type)>) -> Type {
    Type::Object(fields.map(|(name, ty)| (name, Field { ty, optional: false })).collect())
}

fn check_fields(
    members: &BTreeMap<String, PartialValue>,
    fields: &BTreeMap<String, Field>,
) -> Vec<(Segment, Checked<()>)> {
    let unknown = members.keys().filter(|name| !fields.contains_key(*name));
    let unknown =
        unknown.map(|name| (name, Err(error_at_root(unknown_field(name, fields.keys()).to_string()))));

    let known = fields.iter().map(|(name, field)| match members.get(name) {
        Some(part) => (name, part.check(&field.ty)),
        None if field.optional => (name, Ok(())),
        None => (name, Err(error_at_root(format!("expected {}, found nothing", with_article(&field.ty))))),
    });

    unknown.chain(known).map(|(name, checked)| (Segment::Key(name.clone()), checked)).collect()
}

/// Whether some values of the type `from` can be converted to `to`. Both are single values, or collections
/// whose parts are only known later.
const fn may_convert(from: &Type, to: &Type) -> bool {
    matches!(
        (from, to),
        (Type::String | Type::Number | Type::Bool, Type::String)
            | (Type::String | Type::Number, Type::Number)
            | (Type::String | Type::Bool, Type::Bool)
            | (Type::List(_) | Type::Set(_), Type::Tuple(_))
            | (Type::Map(_), Type::Object(_))
    )
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("this value does not exist")]
    Missing,
    #[error("there is no `{name}`; known: {known}")]
    UnknownField { name: String, known: String },
    #[error("cannot read the field `{name}` of {of}")]
    NoFields { name: String, of: String },
    #[error("cannot read the item [{index}] of {of}")]
    NoItem { index: usize, of: String },
    #[error("no earlier step has this name; known: {known}")]
    UnknownStep { known: String },
    #[error("`steps` must be followed by the name of a step")]
    UnnamedStep,
}

/// The type of a member or an item.
fn type_of_part(ty: Type, segment: &Segment) -> Result<Type, LookupError> {
    match (ty, segment) {
        (Type::Any, _) => Ok(Type::Any),
        (Type::Object(mut fields), Segment::Key(name)) => match fields.remove(name) {
            Some(field) => Ok(field.ty),
            None => Err(unknown_field(name, fields.keys())),
        },
        (Type::Map(item), Segment::Key(_)) | (Type::List(item), Segment::Index(_)) => Ok(*item),
        (Type::Tuple(mut items), Segment::Index(index)) if *index < items.len() => {
            Ok(items.swap_remove(*index))
        }
        (ty, Segment::Key(name)) => Err(LookupError::NoFields { name: name.clone(), of: with_article(&ty) }),
        (ty, Segment::Index(index)) => Err(LookupError::NoItem { index: *index, of: with_article(&ty) }),
    }
}

fn unknown_field<'a>(name: &str, known: impl Iterator<Item = &'a String>) -> LookupError {
    let known: Vec<&str> = known.map(String::as_str).take(MAX_NAMES).collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    LookupError::UnknownField { name: name.to_owned(), known }
}

fn with_article(ty: &Type) -> String {
    format!("{} {}", if matches!(ty, Type::Object(_)) { "an" } else { "a" }, ty.noun())
}
