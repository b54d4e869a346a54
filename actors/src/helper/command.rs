//! Finds the operator's own helper in a command line that may also have an interpreter or one of our wrappers.
//!
//! A *wrapper* is a provider of ours (`preload.py`, `preload.rb` or `quartermaster provider wrap`) that stays running
//! and loads the helper for each run. Error messages and `check` need the helper's name. The daemon needs its files,
//! to notice a change and to compute the *revision*, which identifies the helper's version for the canary rollout.
//! Nothing here runs the command.

use std::path::{Path, PathBuf};

use quartermaster_common::child::find_program;

/// If the helper is one of these commands, its script is among the arguments. Revisions depend on this list.
const INTERPRETERS: [&str; 12] = [
    "env",
    "sh",
    "bash",
    "dash",
    "python",
    "ruby",
    "perl",
    "node",
    "php",
    "preload.py",
    "preload.rb",
    "quartermaster",
];
/// With these options, an interpreter takes no script.
const INLINE_OPTIONS: [&str; 3] = ["-c", "-e", "-m"];
/// The *preloaders*: our wrappers for helpers in one language, each with that language. `provider wrap` is not one.
const PRELOADERS: [(&str, &str); 2] = [("preload.py", "python"), ("preload.rb", "ruby")];
/// The option of the preloaders that lists modules.
const PRELOAD_OPTION: &str = "--preload=";
/// The interpreters with which a command can start a preloader.
const PRELOAD_INTERPRETERS: [&str; 4] = ["python", "platform-python", "pypy", "ruby"];
/// Other files among the arguments may be logs or data, which change all the time.
const CODE_EXTENSIONS: [&str; 8] = ["py", "rb", "pl", "js", "mjs", "php", "sh", "jar"];

/// The helper's command line: the executable and its arguments.
pub struct HelperWords(pub Vec<String>);

/// A provider of ours that loads the operator's helper for each run.
pub struct HelperWrapper<'a> {
    /// The words of the command that precede the helper.
    pub words: &'a [String],
    /// The language of the helpers that the wrapper can load. `None` if it runs any executable.
    pub language: Option<&'static str>,
}

impl HelperWrapper<'_> {
    /// Whether the command starts the wrapper with an interpreter, which then runs the helper too. Otherwise the
    /// helper's `#!` line applies.
    pub fn names_interpreter(&self) -> bool {
        let is_named = |word: &String| PRELOAD_INTERPRETERS.contains(&without_version(word));
        // A sandbox may have the interpreter's library directory among its arguments.
        self.words.iter().any(|word| is_named(word) && !Path::new(word).is_dir())
    }

    /// Whether the command begins with an executable, such as `sudo`, that is neither an interpreter nor the wrapper.
    pub fn has_launcher(&self) -> bool {
        self.words.first().is_some_and(|first| !is_interpreter(first))
    }
}

impl HelperWords {
    pub fn new(program: &str, arguments: &[String]) -> Self {
        Self([&[program.to_owned()], arguments].concat())
    }

    /// The wrapper at the start of the command, if a helper follows it.
    ///
    /// This is the shortest prefix that ends in a preloader and its `--preload=` options, or in the `--` of
    /// `provider wrap`. In `python3 preload.py --preload=yaml helper.py -v`, it is the first three words.
    pub fn wrapper(&self) -> Option<HelperWrapper<'_>> {
        (1..self.0.len()).find_map(|length| {
            let last = self.0.get(length - 1)?;
            let language = PRELOADERS.iter().find(|(name, _)| *name == file_name(last)).map(|found| found.1);
            let options = self.0.iter().skip(length).take_while(|word| word.starts_with(PRELOAD_OPTION));

            let (words, rest) = self.0.split_at_checked(length + options.count())?;
            let is_provider_wrap = last == "--" && words.windows(2).any(|pair| pair == ["provider", "wrap"]);
            let has_helper = !rest.first()?.starts_with('-');
            (has_helper && (language.is_some() || is_provider_wrap))
                .then_some(HelperWrapper { words, language })
        })
    }

    /// The command without its wrapper.
    pub fn unwrapped(&self) -> &[String] {
        let wrapper_words = self.wrapper().map_or(0, |wrapper| wrapper.words.len());
        self.0.get(wrapper_words..).unwrap_or_default()
    }

    /// Whether the command has a preloader, even if no helper follows it.
    pub fn has_preloader(&self) -> bool {
        self.0.iter().any(|word| PRELOADERS.iter().any(|(name, _)| *name == file_name(word)))
    }

    /// The word by which messages name the helper: its script if an interpreter runs one, or else its executable.
    pub fn name(&self) -> &str {
        let [program, arguments @ ..] = self.unwrapped() else { return "" };
        if !is_interpreter(program) {
            return program;
        }

        let mut candidates = arguments.iter().take_while(|word| !INLINE_OPTIONS.contains(&word.as_str()));
        candidates.find(|word| is_script(word)).unwrap_or(program)
    }

    /// The file that counts for the revision: the helper's script, or else the executable itself.
    ///
    /// The script is the first argument that is an existing file and not in `INTERPRETERS`. That list includes our
    /// wrappers, so they are skipped too.
    pub fn file(&self) -> PathBuf {
        let Some((program, arguments)) = self.0.split_first() else { return PathBuf::new() };
        let script = arguments.iter().find(|word| is_script(word)).filter(|_| is_interpreter(program));
        script.map(PathBuf::from).or_else(|| find_in_path(program)).unwrap_or_else(|| program.into())
    }

    /// The files whose changes a provider with this command only sees after a restart. There are none with a
    /// wrapper, because our wrappers read the helper again for each run.
    pub fn loaded_files(&self) -> Vec<PathBuf> {
        if self.wrapper().is_some() {
            return Vec::new();
        }

        // The executable may only start the helper, as `sudo`, `bundle` and `java` do.
        let arguments = self.0.iter().skip(1).filter(|word| !is_interpreter(word));
        let code_files = arguments.filter_map(|word| {
            let is_code = word.rsplit_once('.').is_some_and(|(_, end)| CODE_EXTENSIONS.contains(&end));
            if is_code { Some(word.into()) } else { find_in_path(word) }
        });

        let mut files = vec![self.file()];
        files.extend(code_files);
        files.dedup();
        files
    }
}

fn file_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

/// Whether a word names an interpreter, with any directory and version, such as `/usr/bin/python3.12`.
fn is_interpreter(word: &str) -> bool {
    INTERPRETERS.contains(&without_version(word))
}

fn without_version(word: &str) -> &str {
    file_name(word).trim_end_matches(|c: char| c.is_ascii_digit() || c == '.')
}

fn is_script(word: &str) -> bool {
    !is_interpreter(word) && Path::new(word).is_file()
}

fn find_in_path(word: &str) -> Option<PathBuf> {
    find_program(Path::new(word), &std::env::var_os("PATH").unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use quartermaster_test_support::files::write_script;

    use super::*;

    #[test]
    fn finds_the_helper_in_a_command() {
        let folder = tempfile::tempdir().unwrap();
        let prefix = format!("{}/", folder.path().display());
        write_script(folder.path().join("site"), "");
        for file in ["site.py", "site.jar", "log"] {
            std::fs::write(folder.path().join(file), "").unwrap();
        }

        for (command, name, loaded) in [
            ("@site --log @log", "@site", "@site"),
            ("/usr/bin/python3.12 -u @site.py @log", "@site.py", "@site.py"),
            ("env TOKEN=secret python3 @site.py", "@site.py", "@site.py"),
            ("@java -jar @site.jar", "@java", "@java @site.jar"),
            ("@sudo -u nobody @site", "@sudo", "@sudo @site"),
            ("@preload.py @missing.py --site london", "@missing.py", ""),
            ("@preload.py --preload=yaml --preload=ldap3 @site.py", "@site.py", ""),
            ("ruby -rbundler/setup @preload.rb @site", "@site", ""),
            ("quartermaster provider wrap --at-once 2 -- python3 @site.py", "@site.py", ""),
            ("quartermaster provider wrap -- sh -c true @log", "sh", ""),
            ("@preload.py --site london", "@preload.py", "@preload.py"),
        ] {
            let words = HelperWords(command.split(' ').map(|word| word.replace('@', &prefix)).collect());
            let files: Vec<_> = words.loaded_files().iter().map(|file| file.display().to_string()).collect();

            assert_eq!(words.name().replace(&prefix, "@"), name, "{command}");
            assert_eq!(files.join(" ").replace(&prefix, "@"), loaded, "{command}");
        }
    }

    #[test]
    fn only_an_interpreter_before_the_wrapper_counts() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("python3")).unwrap();

        for (command, is_named) in [
            ("preload.py helper python3", false),
            ("env PYTHONPATH=/opt preload.py helper", false),
            ("bwrap --ro-bind @/python3 /lib preload.py helper", false),
            ("python3 preload.py helper", true),
            ("/opt/venv/bin/python3.12 -W error preload.py --preload=yaml helper", true),
            ("bundle exec ruby preload.rb helper", true),
        ] {
            let command = command.replace('@', folder.path().to_str().unwrap());
            let words = HelperWords(command.split(' ').map(str::to_owned).collect());
            assert_eq!(words.wrapper().unwrap().names_interpreter(), is_named, "{command}");
        }
    }
}
