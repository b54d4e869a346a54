//! Tests builtin providers in steps. No processes are started for them.

use std::fs;

use super::folder::StepsFolder;

const STEPS: &str = r#"providers:
  files: {source: builtin/file, config: {root: "ROOT"}}
  run: {source: builtin/exec}
steps:
  before:
    - name: greeting
      provider: run
      action: run
      attrs:
        command: [sh, -c, "echo hello; echo told >&2"]
        undo: [sh, -c, "echo gone >>ROOT/undone"]
    - {name: page, provider: files, action: write, attrs: {path: pages/index, content: "${steps.greeting.stdout}"}}
    - {name: list, provider: files, action: line_add, attrs: {path: list, line: page index}}
"#;

fn site() -> (StepsFolder, String) {
    let site = StepsFolder::with_steps(&[]);
    fs::create_dir(site.path("root")).unwrap();
    let steps = STEPS.replace("ROOT", site.path("root").to_str().unwrap());
    site.write("steps.yaml", &steps);
    (site, steps)
}

#[test]
fn builtins_plan_apply_and_undo() {
    let (site, _) = site();
    site.run(&["steps", "plan", "steps.yaml"]).ended(0).says(&["2. page: files write", "content = \"***\""]);
    let ran = site.run(&["steps", "apply", "steps.yaml", "--debug"]).ended(0);
    assert!(ran.err.contains("told"), "what a program says on standard error is logged: {ran:?}");
    assert_eq!(site.read("root/pages/index"), "hello\n");
    assert_eq!(site.read("root/list"), "page index\n");
    assert!(
        !fs::read_to_string(site.record()).unwrap().contains("\"content\":\"hello"),
        "content is a secret"
    );
    site.undo().ended(0);
    assert_eq!((site.read("root/list"), site.path("root/pages/index").exists()), (String::new(), false));
    assert_eq!(site.read("root/undone"), "gone\n");
}

#[test]
fn apply_shows_the_standard_output_of_a_failed_program_but_does_not_record_it() {
    let (site, steps) = site();
    site.write("steps.yaml", &steps.replace("echo hello; echo told >&2", "echo no such $((6 * 7)); exit 3"));

    let ran = site.run(&["steps", "apply", "steps.yaml"]).ended(1);

    assert!(ran.err.contains("stdout: no such 42"), "{ran:?}");
    assert!(!fs::read_to_string(site.record()).unwrap().contains("no such 42"));
}

#[test]
fn invalid_attributes_fail_early() {
    let (site, steps) = site();
    for (from, to, said) in [
        ("content: \"${steps.greeting.stdout}\"", "", &["requires the attribute `content`"][..]),
        ("builtin/exec", "builtin/http", &["unknown built-in provider", "exec, file"]),
        ("builtin/exec}", "builtin/exec, pin: copy}", &["does not apply to a built-in provider"]),
        (
            "config: {root: \"",
            "config: {root: \"/not/there",
            &["is not the absolute path of an existing directory"],
        ),
    ] {
        site.write("steps.yaml", &steps.replace(from, to));
        site.run(&["steps", "apply", "steps.yaml"]).ended(1).says(said);
    }
    assert!(fs::read_dir(site.path("root")).unwrap().next().is_none(), "it was not changed");
}

#[test]
fn failed_command_is_repeated_as_often_as_tries_says() {
    // The command works in its second run, or never.
    for (tries, needed, code, runs) in [("", 2, 1, 1), ("tries: 3,", 2, 0, 2), ("tries: 2,", 9, 1, 2)] {
        let (site, _) = site();
        let file = site.path("runs");
        let command = format!("echo >>{0}; [ $(wc -l <{0}) -ge {needed} ]", file.display());
        let step = format!(
            "{{name: dns, provider: run, action: run, {tries} attrs: {{command: [sh, -c, '{command}']}}}}"
        );
        site.write(
            "steps.yaml",
            &format!("providers: {{run: {{source: builtin/exec}}}}\nsteps: {{before: [{step}]}}"),
        );

        site.run(&["steps", "apply", "steps.yaml"]).ended(code);
        assert_eq!(site.read("runs").lines().count(), runs, "{tries}");
    }
}
