//! Wraps the prose of generated pages like that of the other pages.

const WIDTH: usize = 110;

/// Takes each line for a paragraph. Headings, tables and code blocks stay as they are.
pub fn wrap(page: &str) -> String {
    let mut lines = Vec::new();
    let mut is_code = false;

    for line in page.lines() {
        if line.starts_with("```") {
            is_code = !is_code;
        }

        if is_code || line.starts_with(['#', '|']) {
            lines.push(line.to_owned());
        } else {
            lines.extend(fill(line));
        }
    }
    lines.join("\n") + "\n"
}

fn fill(paragraph: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for piece in pieces(paragraph) {
        match lines.last_mut() {
            Some(line) if line.chars().count() + piece.chars().count() < WIDTH => {
                line.push(' ');
                line.push_str(&piece);
            }
            _ => lines.push(piece),
        }
    }
    lines
}

/// Splits a paragraph at the spaces where a line may end.
fn pieces(paragraph: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for word in paragraph.split(' ') {
        match found.last_mut() {
            Some(last) if ends_in_code_or_link(last) || would_begin_block(word) => {
                last.push(' ');
                last.push_str(word);
            }
            _ => found.push(word.to_owned()),
        }
    }
    found
}

fn ends_in_code_or_link(text: &str) -> bool {
    let prose: String = text.split('`').step_by(2).collect();
    text.matches('`').count() % 2 == 1 || prose.matches('[').count() > prose.matches(']').count()
}

/// Whether Markdown may read this word as a list, heading, quote or table at the start of a line.
fn would_begin_block(word: &str) -> bool {
    let is_numbering = word.strip_suffix(['.', ')']).is_some_and(|number| number.parse::<u32>().is_ok());
    is_numbering || word.starts_with(['-', '+', '*', '#', '>', '|'])
}

#[test]
fn markup_stays_whole() {
    let start = "x".repeat(WIDTH - 3);
    for end in ["`a b`", "[a b](c)", "a 10.", "a - b"] {
        let wrapped = wrap(&format!("{start} {end}\n\n| {start} {end} |\n"));
        assert_eq!(wrapped, format!("{start}\n{end}\n\n| {start} {end} |\n"));
    }
}
