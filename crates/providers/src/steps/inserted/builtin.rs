//! Checks what steps insert into the paths, files and commands of the builtin providers. Other providers get
//! each attribute as a typed value, and only they know how it is read.
//!
//! What a server reports about itself, such as its facts, is untrusted and must not become syntax. The site's
//! values, which come from the operator's own data and programs, may even be code if there is no text before
//! or after them.

use super::{Insertion, InsertionError, InsertionProblem, InsertionResult, TracedText, TracedValue};

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];
/// Other programs that take code, each with the letter of its option for that.
const INTERPRETERS: [(&str, char); 9] = [
    ("python", 'c'),
    ("perl", 'e'),
    ("ruby", 'e'),
    ("node", 'e'),
    ("psql", 'c'),
    ("mysql", 'e'),
    ("su", 'c'),
    ("runuser", 'c'),
    ("flock", 'c'),
];
const CODE_OPTIONS: [&str; 3] = ["--command", "--eval", "--execute"];
/// After one of these in a script, quotes may not protect a value.
const NESTING: [&str; 7] = ["$(", "${", "$'", "((", "`", "<<", "#"];

/// How a program reads an argument or its input.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadAs {
    Shell,
    /// Code whose quoting we don't know.
    Code,
    OptionOrData,
    Data,
}

pub(crate) fn check_attributes(attrs: &TracedValue<'_>) -> Result<(), InsertionError> {
    for (name, value) in attrs.members() {
        let place = name.as_str();
        match place {
            // A whole path has no directory before it to leave, and `builtin/file` keeps it below its root.
            "path" => value.check(place, |it| if it.is_whole() { Ok(()) } else { it.check_path_part() })?,
            "content" | "line" => value.check(place, check_content)?,
            "command" | "undo" => check_command(place, &value.texts())?,
            "stdin" => match input_kind(attrs) {
                ReadAs::Data => value.check(place, check_content)?,
                kind => value.check(place, |it| check_code(it, kind))?,
            },
            _ => {}
        }
    }
    Ok(())
}

fn check_command(place: &str, arguments: &[&TracedText<'_>]) -> Result<(), InsertionError> {
    let mut reader = CommandReader::default();
    for argument in arguments {
        match reader.read(argument.as_str()) {
            kind @ (ReadAs::Shell | ReadAs::Code) => argument.check(place, |it| check_code(it, kind))?,
            kind => argument.check(place, |it| check_argument(it, kind))?,
        }
    }
    Ok(())
}

/// An interpreter with nothing but options after it reads its code from its input.
fn input_kind(attrs: &TracedValue<'_>) -> ReadAs {
    let command = attrs.members().iter().find(|(name, _)| name.as_str() == "command");
    let arguments = command.map_or_default(|(_, value)| value.texts());

    // Words after `-s` or `-` are arguments for the code on the input, not the name of a script.
    let words = arguments.iter().map(|word| word.as_str()).take_while(|word| *word != "-s" && *word != "-");
    let last = words.filter(|word| !word.starts_with('-')).last();
    last.and_then(interpreter).map_or(ReadAs::Data, |(kind, _)| kind)
}

/// Without its directory and version.
fn program_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word).trim_end_matches(|c: char| c.is_ascii_digit() || c == '.')
}

fn interpreter(word: &str) -> Option<(ReadAs, char)> {
    let name = program_name(word);
    if SHELLS.contains(&name) {
        return Some((ReadAs::Shell, 'c'));
    }
    INTERPRETERS.iter().find(|(known, _)| *known == name).map(|(_, letter)| (ReadAs::Code, *letter))
}

/// Follows a command line. An interpreter can stand anywhere in it, such as behind `sudo` or `timeout 5`.
#[derive(Default)]
struct CommandReader {
    /// Every interpreter that was named, because in `su mysql -c` the last one is a user.
    interpreters: Vec<(ReadAs, char)>,
    /// The kind of the next argument that is no option.
    next_operand_kind: Option<ReadAs>,
    /// The kind of all further arguments.
    remaining_kind: Option<ReadAs>,
    options_ended: bool,
}

impl CommandReader {
    /// Takes the next word of the command, and returns how it is read.
    fn read(&mut self, word: &str) -> ReadAs {
        if let Some(kind) = self.remaining_kind {
            return kind;
        }

        if let Some(kind) = self.next_operand_kind {
            // `pipefail` is the value of `-o`, not the script.
            let is_option = word.starts_with('-') || word == "pipefail";
            if !is_option {
                self.next_operand_kind = None;
                // What follows a shell's script becomes its `$0`, `$1` and so on.
                self.remaining_kind = (kind == ReadAs::Shell).then_some(ReadAs::Data);
            }
            return kind;
        }

        let kind_of_word = if self.options_ended { ReadAs::Data } else { ReadAs::OptionOrData };
        let letters = word.strip_prefix('-').filter(|rest| rest.chars().all(char::is_alphabetic));
        let option = word.split_once('=').map_or(word, |(name, _)| name);
        if CODE_OPTIONS.contains(&option) && !self.interpreters.is_empty() {
            // The code is the next word, unless it follows a `=` in this one.
            self.next_operand_kind = (option == word).then_some(ReadAs::Code);
            return ReadAs::Code;
        }

        if let Some(letters) = letters {
            // Short options can be combined, as in `sh -ec`.
            let reader = self.interpreters.iter().rfind(|(_, letter)| letters.contains(*letter));
            self.next_operand_kind = reader.map(|(kind, _)| *kind);
        } else if word == "--" {
            self.options_ended = true;
        } else if program_name(word) == "ssh" {
            // It joins its arguments, and gives them to a shell.
            self.remaining_kind = Some(ReadAs::Code);
        } else {
            self.interpreters.extend(interpreter(word));
        }
        kind_of_word
    }
}

/// Keeps an untrusted value from becoming an option, or from changing the structure of a URL or path.
fn check_argument(argument: Insertion<'_>, kind: ReadAs) -> InsertionResult {
    if argument.is_from_site() {
        return Ok(());
    }
    if kind == ReadAs::OptionOrData && argument.before.is_empty() && argument.text().starts_with('-') {
        return Err(InsertionProblem::Effect("be read as a command-line option"));
    }

    let word = argument.between(&[' ', '\t', '\n', '"', '\'']);
    if word.before.contains("://") {
        word.check_address()?;
    } else if word.before.contains('/') {
        word.check_path()?;
    }
    check_content(argument)
}

/// The format isn't known, but nearly all have lines and quoted strings.
fn check_content(content: Insertion<'_>) -> InsertionResult {
    if content.is_from_site() || content.is_whole() {
        return Ok(());
    }
    content.without_final_break().refuse("line-based text", |c| c.is_control() && c != '\t')?;

    let line = content.between(&['\n']);
    match open_quote(line.before) {
        Some(quote) if line.after.contains(quote) => {
            line.refuse("a quoted string", |c| c == quote || c == '\\')
        }
        _ => Ok(()),
    }
}

/// The site's values are checked too, because its programs may pass on what a server has reported.
fn check_code(code: Insertion<'_>, kind: ReadAs) -> InsertionResult {
    const SCRIPT: &str = "a script";
    if code.is_meant_as_syntax() {
        return Ok(());
    }
    if code.before.ends_with(['\\', '$']) {
        return Err(InsertionProblem::Effect("combine with the preceding `\\` or `$` in the script"));
    }

    let quote = open_quote(code.before);
    let trusts_quotes = kind == ReadAs::Shell && !is_nested(code);
    match quote {
        Some('\'') if trusts_quotes => code.refuse(SCRIPT, |c| c == '\'')?,
        Some(_) if trusts_quotes => code.refuse(SCRIPT, |c| "\"\\$`".contains(c))?,
        _ => {
            let is_plain = |c: char| c.is_alphanumeric() || "._-/:@+,=".contains(c);
            code.without_final_break()
                .refuse(SCRIPT, |c| !(is_plain(c) || (c == ' ' && code.is_from_site())))?;
        }
    }

    let word = code.between(&[' ', '\t', '\n', ';', '|', '&', '<', '>']);
    if quote.is_none() && !word.is_from_site() && word.text().is_empty() {
        return Err(InsertionProblem::Effect(
            "remove an argument from the script, because it is empty and unquoted",
        ));
    }

    // Without its quotes, the word is an argument of a command in the script.
    let before = word.before.replace(['"', '\''], "");
    let after = word.after.replace(['"', '\''], "");
    check_argument(Insertion { before: &before, after: &after, ..word }, ReadAs::OptionOrData)
}

/// Whether the script may read the value a second time, or in a way that [`open_quote`] doesn't follow.
fn is_nested(code: Insertion<'_>) -> bool {
    let reads_code = |word: &str| interpreter(word).is_some() || ["eval", "ssh", "trap"].contains(&word);
    let mut words =
        [code.before, code.after].into_iter().flat_map(|text| text.split([' ', '\t', '\n', ';', '|', '&']));

    NESTING.iter().any(|mark| code.before.contains(mark)) || words.any(|word| reads_code(program_name(word)))
}

/// The quote that is open at the end of the text, by the rules of a shell.
fn open_quote(text: &str) -> Option<char> {
    let mut open = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (open, character) {
            (None | Some('"'), '\\') => {
                characters.next();
            }
            (None, '"' | '\'') => open = Some(character),
            (Some(quote), _) if quote == character => open = None,
            _ => {}
        }
    }
    open
}
