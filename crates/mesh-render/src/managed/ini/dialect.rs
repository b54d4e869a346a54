//! The table of INI dialects and their syntax rules.
//!
//! Programs disagree on comments, separators, quotes and repeated keys. One reader and one editor serve them
//! all, and look these differences up in a [`Dialect`].
//!
//! Each row follows the parser of the program that it is named after; `Python` is `configparser`, `Env` a
//! file that a shell reads, and `Properties` that of Java.

use quartermaster_mesh_proto::plan::Format;

use super::values::{self, ValueReader};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sections {
    Required,
    Optional,
    Never,
}

/// What a key means that occurs more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeats {
    /// All occurrences together are its value.
    List,
    LastWins,
    Refused,
}

/// What may stand between a key and its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Separators {
    Equals,
    /// `=` without blanks.
    Shell,
    EqualsOrColon,
    /// `=`, or `:` followed by a blank.
    EqualsOrSpacedColon,
    /// `=`, `:` or blanks, unless they are escaped.
    Any,
}

#[derive(Clone, Copy)]
pub(in crate::managed) struct Dialect {
    pub format: Format,
    pub(super) comment_prefixes: &'static [char],
    pub(super) sections: Sections,
    pub(super) allows_header_comments: bool,
    pub(super) separators: Separators,
    /// `None` allows any text as a key.
    pub(super) key_punctuation: Option<&'static str>,
    pub(super) allows_keys_without_value: bool,
    /// Only for [`COMMON`]: a key that is indented below another may be a part of its value, so neither is
    /// replaced.
    pub(super) doubts_indented_keys: bool,
    pub(super) repeats: Repeats,
    /// Normalizes a name by removing the differences that the program ignores, such as case.
    pub(super) section_id: fn(&str) -> String,
    pub(super) key_id: fn(&str) -> String,
    /// Quotes, escapes, continuation lines and comments after a value.
    pub(super) value: ValueReader,
}

/// The rules that all dialects share, for files that none of them can read.
pub(in crate::managed) const COMMON: Dialect = Dialect {
    format: Format::Ini,
    comment_prefixes: &['#', ';'],
    sections: Sections::Optional,
    allows_header_comments: true,
    separators: Separators::EqualsOrSpacedColon,
    key_punctuation: None,
    allows_keys_without_value: true,
    doubts_indented_keys: true,
    repeats: Repeats::Refused,
    section_id: |name| name.trim().to_owned(),
    key_id: str::to_owned,
    value: values::common,
};

const WITH_SECTIONS: Dialect = Dialect {
    sections: Sections::Required,
    separators: Separators::Equals,
    allows_keys_without_value: false,
    repeats: Repeats::List,
    ..COMMON
};

pub(in crate::managed) const DIALECTS: [Dialect; 7] = [
    Dialect {
        format: Format::Systemd,
        allows_header_comments: false,
        key_punctuation: Some("-_.[]@"),
        value: values::systemd,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Mysql,
        key_punctuation: Some("-_."),
        allows_keys_without_value: true,
        section_id: |name| name.trim().to_lowercase(),
        key_id: |name| name.replace('_', "-"),
        value: values::mysql,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Php,
        sections: Sections::Optional,
        key_punctuation: Some("-_.[]/* "),
        value: values::php,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Git,
        key_punctuation: Some("-"),
        allows_keys_without_value: true,
        // In `[remote "Origin"]`, Git ignores the case of the section, but not that of the subsection.
        section_id: |name| match name.split_once([' ', '\t']) {
            Some((section, below)) => {
                format!("{}.{}", section.to_lowercase(), below.trim().trim_matches('"'))
            }
            None => name.to_lowercase(),
        },
        key_id: str::to_lowercase,
        value: values::git,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Python,
        separators: Separators::EqualsOrColon,
        allows_keys_without_value: true,
        repeats: Repeats::Refused,
        section_id: str::to_owned,
        key_id: str::to_lowercase,
        value: values::python,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Env,
        comment_prefixes: &['#'],
        sections: Sections::Never,
        separators: Separators::Shell,
        key_punctuation: Some("_"),
        allows_keys_without_value: false,
        repeats: Repeats::LastWins,
        key_id: |name| name.strip_prefix("export ").unwrap_or(name).trim_start().to_owned(),
        value: values::shell,
        ..COMMON
    },
    Dialect {
        format: Format::Properties,
        comment_prefixes: &['#', '!'],
        sections: Sections::Never,
        separators: Separators::Any,
        repeats: Repeats::LastWins,
        key_id: |name| values::unescape_property(name).unwrap_or_else(|| name.to_owned()),
        value: values::properties,
        ..COMMON
    },
];
