//! Quotes the words of the commands that messages suggest, so that an operator can paste them into a shell and each
//! word arrives unchanged.

/// A word as a shell reads it back unchanged.
pub fn quoted(word: &str) -> String {
    let posix = shell_words::quote(word);

    // The library knows the POSIX shell. Interactive ones also expand braces and history.
    let would_expand = posix == word && word.contains(['{', '!']);
    if would_expand { format!("'{word}'") } else { posix.into_owned() }
}

/// A program with its arguments, as one line for a shell.
pub fn command_line(words: &[impl AsRef<str>]) -> String {
    let words: Vec<_> = words.iter().map(|word| quoted(word.as_ref())).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::command_line;

    #[test]
    fn bash_reads_each_word_back() {
        let words = ["/etc/a.conf", "", "a b", "it's", "{a,b}", r"a\x2db.service", "*", "~", "$HOME", "a\nb"];
        let line = format!("printf '<%s>' {}", command_line(&words));

        let output = std::process::Command::new("bash").args(["-c", &line]).output().unwrap();

        assert_eq!(String::from_utf8_lossy(&output.stdout), words.map(|word| format!("<{word}>")).concat());
    }
}
