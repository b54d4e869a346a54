//! Lists the members of stored types from their source, which `rustfmt` has laid out.
//!
//! A line has the path of a member or variant, and no names of types, so that these can be moved and renamed. It
//! ends with `?` if stored data may lack it, and a variant is in angle brackets. Types with a `Serialize` of their
//! own making count as single values.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use quartermaster_test_support::repository;
use regex::Regex;

static WORD: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[A-Za-z0-9_]+").unwrap());
static START: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^ *(?:pub[^ ]* )?(struct|enum) ([A-Za-z0-9]+)").unwrap());
static ATTRIBUTES: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"^( *#\[.*?\])*").unwrap());
static NAME: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"rename = "([^"]+)""#).unwrap());

struct Definition {
    file: PathBuf,
    name: String,
    is_enum: bool,
    has_defaults: bool,
    /// The text between its brackets.
    body: String,
}

/// The types that derive `Serialize`.
#[derive(Default)]
pub struct StoredTypes(Vec<Definition>);

impl StoredTypes {
    pub fn in_folders(folders: &[&str]) -> Self {
        let mut types = Self::default();
        for folder in folders {
            types.add_folder(&repository().join(folder));
        }
        types
    }

    fn add_folder(&mut self, folder: &Path) {
        let paths: BTreeSet<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        for path in paths {
            if path.is_dir() {
                self.add_folder(&path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.add_file(&path, &fs::read_to_string(&path).unwrap());
            }
        }
    }

    fn add_file(&mut self, file: &Path, text: &str) {
        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let mut attributes = String::new();

        while let Some(line) = lines.next() {
            if line.trim_start().starts_with("#[") {
                attributes.push_str(line);
                continue;
            }
            let attributes = std::mem::take(&mut attributes);
            let Some(start) = attributes.contains("Serialize").then(|| START.captures(line)).flatten() else {
                continue;
            };

            let end = format!("{}}}", " ".repeat(line.len() - line.trim_start().len()));
            let stored_as = attributes
                .split("into = \"")
                .nth(1)
                .and_then(|rest| WORD.find(rest))
                .filter(|name| name.as_str().starts_with("Stored"));
            let body = if let Some(other) = stored_as {
                format!("#[serde(flatten)] inner: {}", other.as_str())
            } else if line.ends_with('{') {
                lines.by_ref().take_while(|line| *line != end).collect()
            } else {
                format!("#[serde(flatten)] inner: {}", &line[start[0].len()..])
            };
            self.0.push(Definition {
                file: file.to_owned(),
                name: start[2].to_owned(),
                is_enum: &start[1] == "enum" && stored_as.is_none(),
                has_defaults: attributes.contains("default"),
                body,
            });
        }
    }

    /// The members of this type and of all that it contains, each below `path`.
    pub fn members(&self, path: &str, name: &str) -> BTreeSet<String> {
        let mut members = BTreeSet::new();
        self.add_type(path, name, &[], &mut members);
        assert!(!members.is_empty(), "no stored type is called {name}");
        members
    }

    /// `outer` has the types that contain this one. Of several with its name, the one nearest to them is meant.
    fn add_type(&self, path: &str, name: &str, outer: &[&Definition], members: &mut BTreeSet<String>) {
        let nearness = |one: &&Definition| {
            outer.last().map(|user| user.file.iter().zip(&one.file).take_while(|(a, b)| a == b).count())
        };
        let Some(found) = self.0.iter().filter(|one| one.name == name).max_by_key(nearness) else { return };

        if !outer.iter().any(|one| one.name == name) {
            self.add_items(path, &found.body, found.is_enum, &[outer, &[found]].concat(), members);
        }
    }

    fn add_items(
        &self,
        path: &str,
        body: &str,
        are_variants: bool,
        outer: &[&Definition],
        members: &mut BTreeSet<String>,
    ) {
        for item in items(body) {
            let (attributes, item) = item.split_at(ATTRIBUTES.find(item).unwrap().end());
            let has = |wanted: &str| WORD.find_iter(attributes).any(|word| word.as_str() == wanted);
            let name = if are_variants {
                WORD.find(item)
            } else {
                WORD.find_iter(item.split(": ").next().unwrap()).last()
            };
            let Some(name) = name.filter(|_| !has("skip")) else { continue };

            let content = &item[name.end()..];
            let name =
                NAME.captures(attributes).map_or(name.as_str().to_owned(), |found| found[1].to_owned());
            let is_optional =
                has("default") || content.starts_with(": Option<") || outer.last().unwrap().has_defaults;
            let path = match (has("flatten"), are_variants) {
                (true, _) => path.to_owned(),
                (_, true) => format!("{path}.<{name}>"),
                _ => format!("{path}.{name}"),
            };
            if !has("flatten") {
                members.insert(if is_optional && !are_variants { format!("{path}?") } else { path.clone() });
            }

            if let Some(fields) = content.trim().strip_prefix('{') {
                self.add_items(&path, fields.trim_end_matches('}'), false, outer, members);
            } else {
                for word in WORD.find_iter(content) {
                    self.add_type(&path, word.as_str(), outer, members);
                }
            }
        }
    }
}

/// Splits at the commas outside of brackets.
fn items(body: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    body.split(move |character| {
        depth += i32::from("([{<".contains(character)) - i32::from(")]}>".contains(character));
        character == ',' && depth == 0
    })
}

#[test]
fn members_follow_serde() {
    let source = r#"
#[derive(Serialize)]
pub struct Outer {
    /// A comment, with a comma.
    pub(crate) map: BTreeMap<String, Kind>,
    #[serde(skip)]
    cache: u8,
    #[serde(default, rename = "new")]
    old: bool,
}
#[derive(Serialize)]
enum Kind {
    #[default]
    Plain,
    Nested { #[serde(default)] outer: Option<Box<Outer>> },
}
"#;
    let mut types = StoredTypes::default();
    types.add_file(Path::new("a.rs"), source);

    assert_eq!(
        Vec::from_iter(types.members("a", "Outer")),
        ["a.map", "a.map.<Nested>", "a.map.<Nested>.outer?", "a.map.<Plain>", "a.new?"]
    );
}
