//! The dialects of INI, each as a row of rules.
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
    /// The same, if a blank follows the colon.
    EqualsOrSpacedColon,
    /// `=`, `:` or blanks, unless they are escaped.
    Any,
}

#[derive(Clone, Copy)]
pub(in crate::managed) struct Dialect {
    pub format: Format,
    /// What a line of comment begins with.
    pub(super) comments: &'static [char],
    pub(super) sections: Sections,
    /// A comment may follow a section's header.
    pub(super) header_comments: bool,
    pub(super) separators: Separators,
    /// The punctuation that a key may have; `None` for any text.
    pub(super) key_marks: Option<&'static str>,
    /// A key may stand without a value.
    pub(super) flags: bool,
    /// Only for [`COMMON`]: a key that is indented below another may be a part of its value, so neither is
    /// replaced.
    pub(super) doubts_indented_keys: bool,
    pub(super) repeats: Repeats,
    /// What is left of a name without the differences that don't count, such as case.
    pub(super) section_id: fn(&str) -> String,
    pub(super) key_id: fn(&str) -> String,
    /// Quotes, escapes, continuation lines and comments after a value.
    pub(super) value: ValueReader,
}

/// For files that no dialect can read: what they have in common.
pub(in crate::managed) const COMMON: Dialect = Dialect {
    format: Format::Ini,
    comments: &['#', ';'],
    sections: Sections::Optional,
    header_comments: true,
    separators: Separators::EqualsOrSpacedColon,
    key_marks: None,
    flags: true,
    doubts_indented_keys: true,
    repeats: Repeats::Refused,
    section_id: |name| name.trim().to_owned(),
    key_id: str::to_owned,
    value: values::common,
};

const WITH_SECTIONS: Dialect = Dialect {
    sections: Sections::Required,
    separators: Separators::Equals,
    flags: false,
    repeats: Repeats::List,
    ..COMMON
};

pub(in crate::managed) const DIALECTS: [Dialect; 7] = [
    Dialect {
        format: Format::Systemd,
        header_comments: false,
        key_marks: Some("-_.[]@"),
        value: values::systemd,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Mysql,
        key_marks: Some("-_."),
        flags: true,
        section_id: |name| name.trim().to_lowercase(),
        key_id: |name| name.replace('_', "-"),
        value: values::mysql,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Php,
        sections: Sections::Optional,
        key_marks: Some("-_.[]/* "),
        value: values::php,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Git,
        key_marks: Some("-"),
        flags: true,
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
        flags: true,
        repeats: Repeats::Refused,
        section_id: str::to_owned,
        key_id: str::to_lowercase,
        value: values::python,
        ..WITH_SECTIONS
    },
    Dialect {
        format: Format::Env,
        comments: &['#'],
        sections: Sections::Never,
        separators: Separators::Shell,
        key_marks: Some("_"),
        flags: false,
        repeats: Repeats::LastWins,
        key_id: |name| name.strip_prefix("export ").unwrap_or(name).trim_start().to_owned(),
        value: values::shell,
        ..COMMON
    },
    Dialect {
        format: Format::Properties,
        comments: &['#', '!'],
        sections: Sections::Never,
        separators: Separators::Any,
        repeats: Repeats::LastWins,
        key_id: |name| values::unescape_property(name).unwrap_or_else(|| name.to_owned()),
        value: values::properties,
        ..COMMON
    },
];
