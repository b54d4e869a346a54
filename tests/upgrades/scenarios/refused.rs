//! Errors in scenarios name their file and line.

use crate::steps_folder::StepsFolder;

/// Each body begins in line 5.
fn refuses(rows: &[(&str, &str)]) {
    let site = StepsFolder::with_scenario("");
    for (body, expected) in rows {
        site.scenario(body);
        site.run(&["apply", "steps.hcl"]).ended(1).says(&[&format!("steps.hcl:{expected}")]);
    }
    assert_eq!((site.calls_of("start").len(), site.records().len()), (0, 0));
}

/// An action whose `lifecycle` has this in line 8.
fn lifecycle(body: &str) -> String {
    format!("action \"make\" \"a\" {{\nname = \"x\"\nlifecycle {{\n{body}\n}}\n}}")
}

#[test]
fn unsupported_syntax_is_named() {
    refuses(&[
        ("component \"x\" \"y\" {}", "5: the block `component` is not supported"),
        ("action \"a\" \"b\" {\n  for_each = upper(\"x\")\n}", "6: the function `upper` is not supported"),
        ("action \"a\" \"b\" {\n  nested {}\n}", "6: the block `nested` is not supported here"),
        ("action \"a\" \"b\" {\n  x = [for y in z : y]\n}", "6: a `for` expression is not supported"),
        ("action \"a\" \"b\" {\n  x = [\n1 + 2]\n}", "7: the operator `+` is not supported"),
        ("action \"a\" \"b\" { x = var.a[*] }", "5: a splat"),
        ("action \"a\" \"b\" { x = \"%{ if true }x%{ endif }\" }", "5: a template directive"),
        (&lifecycle("on_failure = \"x\""), "8: the attribute `on_failure` is not supported in `lifecycle`"),
        (&lifecycle("retry { codes = \"x\" }"), "8: `codes` must be a list"),
        (&lifecycle("retry { base = \"soon\" }"), "8: `base` must be a duration"),
        (&lifecycle("retry { attempts = 0 }"), "8: `attempts` must be a whole number from 1 to 100"),
        (&lifecycle("teardown {}\nteardown {}"), "9: an action can have only one `teardown` block"),
        ("action \"a\" {}", "5: the block `action` needs two labels, a type and a name"),
        (
            "variable \"v\" {\n  nullable = true\n}",
            "6: the attribute `nullable` is not supported in a variable",
        ),
        ("variable \"v\" {\n  type = strin\n}", "6: invalid type: "),
        ("provider \"dns\" {}", "5: the provider `dns` is not in `required_providers`"),
        ("output \"o\" {}", "5: the output `o` has no `value`"),
        ("action \"a\" \"b\" {\n  depends_on = [action.a]\n}", "6: `depends_on` must be a list of actions"),
        ("action \"a\" \"b\" {}\naction \"a\" \"b\" {}", "6: a second action is named `a.b`"),
        ("required_providers {\n  dns = \"exec:x\"\n}", "6: the provider `dns` needs { source = "),
        ("required_providers {\n  dns = { source = \"exec:x\", pinn = 1 }\n}", "6: dns.pinn: "),
        (
            "required_providers {\n  dns = { source = \"exec:missing\" }\n}",
            "6: the provider `dns` cannot be used",
        ),
        ("description = \"a\"\ndescription = \"b\"", "6: invalid HCL"),
        (
            "description = <<EOT \na\nEOT",
            "5: invalid HCL: expected newline; remove the spaces after the name",
        ),
    ]);
}

#[test]
fn wrong_references_and_types_are_named() {
    let other = |attrs: &str| {
        format!("action \"make\" \"a\" {{\n{attrs}\n}}\naction \"make\" \"b\" {{ name = \"x\" }}")
    };
    refuses(&[
        ("action \"make\" \"a\" {}", "5: `name`: required"),
        ("action \"mak\" \"a\" {}", "5: no provider has an action `mak`; known: make, silent, unmake"),
        (&other("name = action.make.a.id"), "6: `make.a` refers to itself"),
        (&other("name = \"x\"\nnam = \"x\""), "7: `nam`: "),
        (&other("name = \"x\"\nkind = \"c\""), "7: `kind`: must be one of"),
        (&other("name = \"x\"\ntags = action.make.b.size"), "7: `tags`: expected a set, found a number"),
        (&other("name = \"x\"\ntags = [action.make.b]"), "7: `tags[0]`: expected a string, found an object"),
        (&other("name = action.make.b.idd"), "6: `action.make.b.idd`: there is no `idd`; known: id, size"),
        (
            &other("name = action.make.bb.id"),
            "6: `action.make.bb.id`: there is no action `make.bb`; did you mean `make.b`?",
        ),
        (&other("name = true ? \"x\" : var.none"), "6: `var.none`: there is no variable `none`"),
        (&other("name = self.id"), "6: `self.id`: `self` can only be used in a `teardown`"),
        (&other("name = local.x"), "6: `local.x`: there is no `local`"),
        (&other("depends_on = [action.make.c]"), "6: there is no action `make.c`"),
        (&other("provider = other"), "6: the provider `other` is not in `required_providers`"),
        (
            "action \"make\" \"a\" { name = action.make.b.id }\naction \"make\" \"b\" { name = action.make.a.id }",
            "6: these actions form a dependency cycle: `make.b` before `make.a` before `make.b`",
        ),
        (&lifecycle("teardown \"gone\" {}"), "8: the provider `things` has no action `gone`"),
        (
            &lifecycle("teardown \"unmake\" { id = self.di }"),
            "8: `self.di`: there is no `di`; known: id, size",
        ),
        (
            "provider \"things\" {\ntoken = action.make.a.id\n}",
            "6: `action.make.a.id`: `action` cannot be used here",
        ),
        ("variable \"v\" {\ntype = number\ndefault = \"x\"\n}", "7: the default of `v` is invalid: "),
    ]);
}

#[test]
fn nesting_and_size_are_limited() {
    let value = |text: String| format!("output \"o\" {{ value = {text} }}");
    let many = 100_000;
    refuses(&[
        (&value("[".repeat(many) + &"]".repeat(many)), "5: "),
        (&value("\"${".repeat(many)), "5: "),
        (&value("!".repeat(many) + "true"), "5: "),
        (&value("true || ".repeat(many) + "true"), "5: "),
        (&value("true ? 1 : ".repeat(many) + "1"), "5: "),
        (&"a { ".repeat(many), "5: "),
    ]);
    let site = StepsFolder::with_scenario(&" ".repeat(16 << 20));
    site.run(&["plan", "steps.hcl"]).ended(1).says(&["steps.hcl: the file is larger than 16 MiB"]);
}

#[test]
fn yaml_is_referred_to_steps() {
    let site = StepsFolder::with_scenario("");
    site.write("steps.yaml", "steps:\n  before: []\n");
    site.run(&["plan", "steps.yaml"])
        .ended(1)
        .says(&["steps.yaml is not an HCL file: use `quartermaster steps`"]);
}
