//! The filters, tests and functions of Jinja and Ansible. Each file has a table of them.
//!
//! A row is a [`Builtin`]: its names, its parameters and its function. [`BuiltinKind`] finds one by name,
//! both when a template is checked and when it runs.

mod encodings;
mod json;
mod lists;
pub(super) mod maps;
mod numbers;
mod patterns;
mod predicates;
pub(super) mod texts;
mod yaml;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use minijinja::Value;

use super::call::{Arguments, Builtin, Call, Context, shallow_size};
use super::python::{JinjaResult, UndefinedValue, is_object, require_defined, template_error, type_name};
use super::{equality, operators, python};
use crate::template::ValueFilter;

#[derive(Clone, Copy)]
pub(super) enum BuiltinKind {
    Filter,
    Test,
    Function,
}

type Index = BTreeMap<&'static str, Builtin>;

const GENERAL: &[Builtin] = &[
    Builtin("default d", "default_value boolean", |call| {
        let is_unset =
            is_object::<UndefinedValue>(call.input) || (call.flag("boolean") && !call.input.is_true());
        Ok(if is_unset { call.value_or("default_value", "") } else { call.input.clone() })
    }),
    Builtin("mandatory", "msg", |call| require_defined(call.input)),
    Builtin("ternary", "true_val false_val none_val", |call| match call.get("none_val") {
        _ if is_object::<UndefinedValue>(call.input) => Ok(call.input.clone()),
        Some(value) if call.input.is_none() => Ok(value.clone()),
        _ => call.required_argument(if call.input.is_true() { "true_val" } else { "false_val" }).cloned(),
    }),
    Builtin("bool", "", |call| {
        let is_true = match call.input.as_str() {
            Some(word) => matches!(word.to_lowercase().as_str(), "yes" | "on" | "true" | "1"),
            None => *call.input == Value::from(1),
        };
        Ok(is_true.into())
    }),
    Builtin("type_debug", "", |call| Ok(type_name(call.input).into())),
];

const FUNCTIONS: &[Builtin] = &[
    Builtin("dict", "* **", maps::from_arguments),
    Builtin("range", "*", numbers::range),
    Builtin("joiner", "sep", texts::joiner),
];

fn index(tables: &[&[Builtin]]) -> Index {
    let all = tables.iter().copied().flatten();
    all.flat_map(|builtin| builtin.names().map(|name| (name, *builtin))).collect()
}

impl BuiltinKind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Filter => "filter",
            Self::Test => "test",
            Self::Function => "function",
        }
    }

    fn index(self) -> &'static Index {
        static FILTERS: LazyLock<Index> = LazyLock::new(|| {
            let mut all = index(&[
                GENERAL,
                encodings::FILTERS,
                json::FILTERS,
                lists::FILTERS,
                maps::FILTERS,
                numbers::FILTERS,
                patterns::FILTERS,
                texts::FILTERS,
                yaml::FILTERS,
            ]);

            // The filters of plain placeholders work too, unless Ansible has one with the same name.
            for (name, _) in ValueFilter::all() {
                all.entry(name).or_insert(Builtin(name, "", encodings::apply_placeholder_filter));
            }
            all
        });
        static TESTS: LazyLock<Index> = LazyLock::new(|| index(&[predicates::TESTS, patterns::TESTS]));
        static GLOBALS: LazyLock<Index> = LazyLock::new(|| index(&[FUNCTIONS]));

        match self {
            Self::Filter => &FILTERS,
            Self::Test => &TESTS,
            Self::Function => &GLOBALS,
        }
    }

    pub(super) fn names(self) -> impl Iterator<Item = &'static str> {
        self.index().keys().copied()
    }

    pub(super) fn find(self, name: &str) -> Option<&'static Builtin> {
        self.index().get(name.trim_start_matches("ansible.builtin."))
    }

    pub(super) fn call(
        self,
        context: Context<'_>,
        name: &str,
        input: &Value,
        args: Arguments,
    ) -> JinjaResult {
        // Names in the template were checked before. An unknown one comes from a value, which may be secret,
        // so it isn't shown.
        let builtin = self.find(name).ok_or_else(|| template_error(format!("unknown {}", self.name())))?;
        builtin.call(context, name.trim_start_matches("ansible.builtin."), input, args)
    }
}
