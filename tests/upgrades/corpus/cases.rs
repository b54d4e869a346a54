//! Reads a file of cases. `== NAME` begins a case, and `-- PATH` one of its files, whose lines follow.
//!
//! `-- PATH "TEXT"` gives the content as a JSON string instead, for exact line endings. Text before the first file
//! of a case is a comment.

use std::collections::BTreeMap;

use crate::interface::CommandFolder;

pub struct Case {
    pub name: String,
    pub files: BTreeMap<String, String>,
}

impl Case {
    /// The files whose path begins with `prefix`, without it.
    pub fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.files.iter().filter_map(move |(path, text)| Some((path.strip_prefix(prefix)?, text.as_str())))
    }

    /// Writes all files into a folder with the name of the case. `$BROKER` stands for the site's broker.
    pub fn write(&self, site: &CommandFolder) {
        for (path, text) in &self.files {
            site.write(&format!("{}/{path}", self.name), &text.replace("$BROKER", &site.broker.to_string()));
        }
    }
}

pub fn parse(text: &str) -> Vec<Case> {
    let case = |text: &str| Case {
        name: text.lines().next().unwrap().to_owned(),
        files: text.trim_end().split("\n-- ").skip(1).map(file).collect(),
    };
    text.split("\n== ").skip(1).map(case).collect()
}

fn file(text: &str) -> (String, String) {
    if let Some((path, lines)) = text.split_once('\n') {
        return (path.to_owned(), format!("{lines}\n"));
    }

    let (path, quoted) = text.split_once(' ').unwrap();
    (path.to_owned(), serde_json::from_str(quoted).unwrap())
}
