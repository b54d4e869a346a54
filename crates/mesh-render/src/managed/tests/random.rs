//! Any text is merged or refused.

use proptest::prelude::*;

use super::*;

fn formats() -> impl Strategy<Value = Managed> {
    prop::sample::select(Format::ALL.to_vec()).prop_map(|format| Managed { format, ..block() })
}

/// A text with the keys `prefix0`, `prefix1` … and these values.
fn sample(format: &Managed, prefix: &str, values: &[u32]) -> String {
    let lines = |line: &dyn Fn(usize, &u32) -> String| -> Vec<String> {
        values.iter().enumerate().map(|(at, value)| line(at, value)).collect()
    };
    match format.format {
        Format::Block => lines(&|at, value| format!("{prefix}{at} {value}\n")).concat(),
        Format::Env | Format::Properties => lines(&|at, value| format!("{prefix}{at}={value}\n")).concat(),
        Format::Ini | Format::Systemd | Format::Mysql | Format::Php | Format::Git | Format::Python => {
            lines(&|at, value| format!("[s{}]\n{prefix}{at}={value}\n", at % 2)).concat()
        }
        Format::Toml => {
            let all = lines(&|at, value| format!("{prefix}{at} = {value}\n"));
            let (even, odd): (Vec<_>, Vec<_>) = all.into_iter().enumerate().partition(|(at, _)| at % 2 == 0);
            let text =
                |lines: Vec<(usize, String)>| lines.into_iter().map(|(_, line)| line).collect::<String>();
            format!("{}[t]\n{}", text(even), text(odd))
        }
        Format::Json => {
            let members = lines(&|at, value| format!("\"{prefix}{at}\": {{\"in\": {value}}}"));
            format!("{{{}}}", members.join(", "))
        }
        Format::Yaml => lines(&|at, value| format!("{prefix}{at}:\n  - {value}\n\n")).concat(),
    }
}

proptest! {
    #[test]
    fn any_bytes_are_merged_or_refused(
        format in formats(),
        target in prop::collection::vec(any::<u8>(), 0..200),
        fragment in "[ -~\n]{0,120}",
    ) {
        if let Ok(merged) = merge(&format, "m", Some(&target), fragment.as_bytes(), &FileClaims::default()) {
            let again = merge(&format, "m", Some(&merged.content), fragment.as_bytes(), &merged.ours).unwrap();
            prop_assert_eq!(&again.content, &merged.content);
            let _ = withdraw(&format, "m", &merged.content, &merged.ours).unwrap();
        }
    }

    #[test]
    fn texts_of_the_formats_signs_are_merged_or_refused(
        format in formats(),
        target in "[a-c:=\\[\\]{}\"'#,. \n&*-]{0,60}",
        fragment in "[a-c:=\\[\\]{}\"'#,. \n&*-]{0,40}",
    ) {
        if let Ok(merged) = merge(&format, "m", Some(target.as_bytes()), fragment.as_bytes(), &FileClaims::default()) {
            let again = merge(&format, "m", Some(&merged.content), fragment.as_bytes(), &merged.ours);
            prop_assert_eq!(&again.unwrap().content, &merged.content);
        }
    }

    #[test]
    fn what_is_put_in_and_taken_out_leaves_the_rest(
        format in formats(),
        theirs in prop::collection::vec(any::<u32>(), 1..6),
        first in prop::collection::vec(any::<u32>(), 1..6),
        second in prop::collection::vec(any::<u32>(), 1..6),
    ) {
        let target = sample(&format, "their", &theirs);
        let one = merge(&format, "m", Some(target.as_bytes()), sample(&format, "our", &first).as_bytes(), &FileClaims::default()).unwrap();
        let fragment = sample(&format, "our", &second);
        let two = merge(&format, "m", Some(&one.content), fragment.as_bytes(), &one.ours).unwrap();
        for at in second.len()..first.len() {
            let needle = format!("our{at}");
            prop_assert!(!text(&two.content).contains(&needle));
        }
        let left = withdraw(&format, "m", &two.content, &two.ours).unwrap();
        prop_assert_eq!(text(&left), target);
    }
}
