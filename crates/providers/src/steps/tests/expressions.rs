//! Tests of parsing and evaluating values with references.

use quartermaster_kit::provider::{Limits, Type, Value};

use super::super::*;

fn json(text: &str) -> Value {
    Value::from_json(text, &Limits::PROVIDER).unwrap()
}

fn scope() -> Scope {
    let roots = json(
        r#"{"server":{"identity":"web1.example.net","facts":{"os":"linux","cpus":8,"tags":["a","b"],"x.y":1,"none":null}},
            "helper":{"configuration":{"dns":"yes"},"key":"PEM","defer":false}}"#,
    );
    let mut scope = Scope::known(roots.as_object().unwrap().clone());

    let record = r#"{"id":"r-1","big":12345678901234567890.5,"nested":{"list":[1]},"optional":null}"#;
    scope.steps.insert("record".to_owned(), PartialValue::Known(json(record)));
    scope.steps.insert("skipped".to_owned(), PartialValue::Known(Value::Null));
    let later = "object({id=string,size=number,tags=list(string),any=any})".parse().unwrap();
    scope.steps.insert("later".to_owned(), PartialValue::Unknown(later));

    scope
}

fn shown(value: &PartialValue) -> String {
    match value {
        PartialValue::Known(value) => value.to_json(),
        PartialValue::Unknown(ty) => format!("<{ty}>"),
        PartialValue::List(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(",")),
        PartialValue::Object(members) => {
            let each: Vec<_> = members.iter().map(|(name, part)| format!("{name}:{}", shown(part))).collect();
            format!("{{{}}}", each.join(","))
        }
    }
}

fn evaluate(text: &str) -> Result<String, String> {
    let value = StepTemplate::read(&text.into()).and_then(|template| template.evaluate(&scope()));
    value.map(|value| shown(&value)).map_err(|complaints| complaints[0].to_string())
}

#[test]
fn expressions_are_evaluated() {
    let cases = [
        ("", r#""""#),
        ("plain \\n text", r#""plain \\n text""#),
        ("plain \"quoted\" text", r#""plain \"quoted\" text""#),
        ("100% of $5, %{ if x }", r#""100% of $5, %{ if x }""#),
        ("${server.identity}", r#""web1.example.net""#),
        ("host ${server.identity}, ${server.facts.cpus} cpus", r#""host web1.example.net, 8 cpus""#),
        ("${server.facts.cpus}${helper.defer}", r#""8false""#),
        ("${ server.facts.cpus }", "8"),
        ("${server.facts.tags}", r#"["a","b"]"#),
        ("${server.facts.tags[1]}", r#""b""#),
        ("${server.facts[\"x.y\"]}", "1"),
        ("${steps.record.big}", "12345678901234567890.5"),
        ("${steps.record.nested.list[0]}", "1"),
        ("${steps.skipped.anything.at.all}", "null"),
        ("${steps.record.optional.part}", "null"),
        ("$${server.identity}", r#""${server.identity}""#),
        ("a $${x} ${server.facts.os}", r#""a ${x} linux""#),
        ("${helper.configuration.dns == \"yes\"}", "true"),
        ("${helper.configuration.dns == \"no\" || !helper.defer}", "true"),
        ("${server.facts.cpus >= 8 && server.facts.cpus < 9}", "true"),
        ("${server.facts.cpus != 8 ? 1 : 2}", "2"),
        ("${server.facts.os != \"linux\" ? 1 : [\"a\", 2,]}", r#"["a",2]"#),
        ("${(server.facts.cpus) == 8.0 && !(server.facts.os == \"db\")}", "true"),
        ("${server.facts.none == null}", "true"),
        ("${true || server.facts.gone}", "true"),
        ("${false ? 1 : true ? 2 : 3}", "2"),
        ("${-2 < -1.5}", "true"),
        ("${123456789.123456789123456789}", "123456789.123456789123456789"),
        ("${10 > 9.99 && 1.50 == 1.5 && -1 < 0}", "true"),
        ("${try(server.facts.gone, \"none\")}", r#""none""#),
        (
            "${try(server.facts.os, server.facts.gone)}-${try(steps.none.x, steps.record.id)}",
            r#""linux-r-1""#,
        ),
        ("${\"a-${server.facts.os}\"}", r#""a-linux""#),
        ("${\"line\\n\\\"quoted\\\" \\\\\"}", r#""line\n\"quoted\" \\""#),
    ];

    for (text, expected) in cases {
        assert_eq!(evaluate(text).as_deref(), Ok(expected), "{text}");
    }
}

/// Each line of the file is a text and the value that release 929d29f computed for it, both as JSON.
#[test]
fn hcl_syntax_gives_recorded_values() {
    for line in include_str!("expressions-929d29f.jsonl").lines() {
        let case = json(line);
        let [text, expected] = case.as_list().unwrap() else { panic!("{line}") };
        assert_eq!(evaluate(text.as_str().unwrap()), Ok(expected.to_json()), "{line}");
    }
}

#[test]
fn heredoc_keeps_text_of_unindented_line() {
    let text = "${<<-END\nfirst ${server.facts.os}\n  second\nEND\n}";
    assert_eq!(evaluate(text).as_deref(), Ok(r#""first linux\n  second\n""#));
}

#[test]
fn unknown_values_have_a_type() {
    let cases = [
        ("${steps.later.id}", "<string>"),
        ("${steps.later.any.what.ever}", "<any>"),
        ("${steps.later.tags[7]}", "<string>"),
        ("x-${steps.later.size}", "<string>"),
        ("${[1, steps.later.size]}", "[1,<number>]"),
        ("${{a = steps.later.id, (server.facts.os) = 1}}", "{a:<string>,linux:1}"),
        ("${{(steps.later.id) = 1}}", "<any>"),
        ("${steps.later.size == 1}", "<bool>"),
        ("${!(steps.later.size > 1)}", "<bool>"),
        ("${steps.later.size == 1 || true}", "true"),
        ("${steps.later.size == 1 && true}", "<bool>"),
        ("${steps.later.size > 1 ? \"a\" : \"b\"}", "<string>"),
        ("${steps.later.size > 1 ? \"a\" : 1}", "<any>"),
        ("${try(steps.later.id, \"none\")}", "<string>"),
        ("${try(steps.later.size, \"none\")}", "<any>"),
    ];

    for (text, expected) in cases {
        assert_eq!(evaluate(text).as_deref(), Ok(expected), "{text}");
    }

    let part = StepTemplate::read(&json(r#"{"a":"${steps.later.id}","b":1}"#)).unwrap().evaluate(&scope());
    assert_eq!(shown(&part.unwrap()), "{a:<string>,b:1}");
}

#[test]
fn an_invalid_expression_is_explained_without_a_value() {
    let cases = [
        ("${server.facts.gone}", "`server.facts.gone`: this value does not exist"),
        ("${server.facts.tags[7]}", "`server.facts.tags[7]`: this value does not exist"),
        ("${server.identity.x}", "`server.identity.x`: this value does not exist"),
        (
            "${steps.unknown.id}",
            "`steps.unknown.id`: no earlier step has this name; known: later, record, skipped",
        ),
        ("${steps}", "`steps`: `steps` must be followed by the name of a step"),
        ("${steps.later.di}", "`steps.later.di`: there is no `di`; known: any, id, size, tags"),
        ("${steps.later.id.x}", "`steps.later.id.x`: cannot read the field `x` of a string"),
        ("x ${server.facts.tags}", "only a string, a number or a bool can be part of a string"),
        ("x ${server.facts.none}", "only a string, a number or a bool can be part of a string"),
        ("x ${steps.later.tags}", "only a string, a number or a bool can be part of a string"),
        ("${!server.facts.cpus}", "expected true or false"),
        ("${server.identity ? 1 : 2}", "expected true or false"),
        ("${server.facts.os < 3}", "expected a number"),
        ("${try()}", "`try` needs an argument"),
        ("${try(server.gone, other.x)}", "there is no `other`; known: server, machine, helper, row, steps"),
        ("${var.x}", "there is no `var`; known: server, machine, helper, row, steps"),
        ("${upper(server.identity)}", "the function `upper` is not supported"),
        ("${1 + 2}", "the operator `+` is not supported"),
        ("${-server.facts.cpus}", "the operator `-` is not supported"),
        (
            "${[for x in server.facts.tags : x]}",
            "there is no `for`; known: server, machine, helper, row, steps",
        ),
        ("${server.facts.tags.*}", "the operator `*` is not supported"),
        ("${server.facts.tags[*]}", "an index must be a number or a name in quotes"),
        ("${server.facts.tags[server.facts.cpus]}", "an index must be a number or a name in quotes"),
        ("${[1, 2][0]}", "invalid expression: expected `}`, found `[`"),
        ("${server.identity", "invalid expression: expected `}` before the end"),
        ("${server.", "invalid expression: expected a value or a name before the end"),
        ("${}", "invalid expression: expected a value or a name, found `}`"),
        ("${\"x}", "a closing quote is missing"),
        ("${\"\\x\"}", "a backslash must be followed by one of n, r, t, b, f, u, U, \", / and \\"),
        (r#"${"\ud800"}"#, "\\u must be followed by the 4 hexadecimal digits of a character, and \\U by 8"),
        (r#"${"\u+0e9"}"#, "\\u must be followed by the 4 hexadecimal digits of a character, and \\U by 8"),
        ("${{a = 1, a = 2}}", "two fields of an object have the same name"),
        ("${{linux = 1, (server.facts.os) = 2}}", "two fields of an object have the same name"),
        ("${{(server.facts.tags) = 2}}", "only a string, a number or a bool can be a field name"),
        ("${{a = 1 b = 2}}", "invalid expression: expected `}`, found `b`"),
        ("${<<END\nx\n}", "the heredoc must end with a line `END`"),
        ("${<<END x}", "`<<` must be followed by a name and a line break"),
        ("${1 /* x}", "the comment must end with `*/`"),
        ("${1.}", "not a decimal number"),
    ];

    for (text, expected) in cases {
        assert_eq!(evaluate(text), Err(expected.to_owned()), "{text}");
    }
}

#[test]
fn the_nesting_is_limited() {
    for (start, end) in [
        ("(", ")"),
        ("!", ""),
        ("[", "]"),
        ("1 < ", ""),
        ("true ? 1 : ", ""),
        ("{a = ", "}"),
        ("\"${", "}\""),
        ("<<A\n${", "}\nA\n"),
    ] {
        let text = |count: usize| format!("${{{}true{}}}", start.repeat(count), end.repeat(count));
        assert!(StepTemplate::read(&text(20).as_str().into()).is_ok(), "{start}");
        let error = StepTemplate::read(&text(100_000).as_str().into()).unwrap_err();
        assert_eq!(error[0].to_string(), "the expression is nested more than 100 levels deep", "{start}");
    }
}

#[test]
fn all_references_are_found_in_order() {
    let text = r#"{"a":"${helper.key}","b":"${server.identity}","c":["x ${steps.record.id}","${try(steps.a[0], !steps.b)}"]}"#;
    let template = StepTemplate::read(&json(text)).unwrap();
    let found: Vec<String> = template.references().iter().map(ToString::to_string).collect();
    assert_eq!(found, ["helper.key", "server.identity", "steps.record.id", "steps.a[0]", "steps.b"]);
}

#[test]
fn every_invalid_text_is_reported_with_its_path() {
    let told = |complaints: Vec<quartermaster_kit::provider::ValidationError>| -> Vec<String> {
        complaints.iter().map(ToString::to_string).collect()
    };

    let found = StepTemplate::read(&json(r#"{"a":["${x.y}"],"b":{"c":"${1 - 2}"}}"#)).unwrap_err();
    let expected = [
        "`a[0]`: there is no `x`; known: server, machine, helper, row, steps",
        "`b.c`: the operator `-` is not supported",
    ];
    assert_eq!(told(found), expected);

    let template = StepTemplate::read(&json(r#"{"a":["${server.x}"],"b":{"c":"${helper.x}"}}"#)).unwrap();
    let expected =
        ["`a[0]`: `server.x`: this value does not exist", "`b.c`: `helper.x`: this value does not exist"];
    assert_eq!(told(template.evaluate(&scope()).unwrap_err()), expected);
}

#[test]
fn a_condition_is_true_false_or_an_expression() {
    let condition = |text: &str| StepTemplate::read(&text.into()).unwrap().condition(&scope());

    assert_eq!(condition("true"), Ok(Some(true)));
    assert_eq!(condition("${helper.defer}"), Ok(Some(false)));
    assert_eq!(condition("${steps.later.size > 1}"), Ok(None));

    let error = condition("server.identity").unwrap_err();
    assert_eq!(error[0].to_string(), "expected true, false or an expression in `${…}`");
    assert!(condition("${steps.record.nested}").is_err());
    assert_eq!(StepTemplate::read(&true.into()).unwrap().condition(&scope()), Ok(Some(true)));
}

#[test]
fn a_type_is_checked_as_far_as_it_is_known() {
    let check = |text: &str, ty: &str| {
        let value = StepTemplate::read(&json(text)).unwrap().evaluate(&scope()).unwrap();
        match value.check(&ty.parse::<Type>().unwrap()) {
            Ok(()) => "fits".to_owned(),
            Err(complaints) => complaints[0].to_string(),
        }
    };

    let cases = [
        (r#""${server.identity}""#, "string", "fits"),
        (r#""${steps.later.size}""#, "string", "fits"),
        (r#""${steps.later.id}""#, "bool", "fits"),
        (r#""${steps.later.id}""#, "number", "fits"),
        (r#""${steps.later.any}""#, "list(number)", "fits"),
        (r#""${steps.later.tags}""#, "set(string)", "fits"),
        (r#""${steps.later.tags}""#, "set(number)", "fits"),
        (r#""${steps.later.tags}""#, "string", "expected a string, found a list"),
        (r#""${steps.later.size > 1}""#, "number", "expected a number, found a bool"),
        (r#""many""#, "number", "expected a number, found a string that is not a number"),
        (r#"["${steps.later.size}", 1]"#, "set(string)", "fits"),
        (
            r#"["${steps.later.id}", "many"]"#,
            "list(number)",
            "`[1]`: expected a number, found a string that is not a number",
        ),
        (
            r#"["${steps.later.size}", ["${steps.later.id}"]]"#,
            "list(number)",
            "`[1]`: expected a number, found a tuple",
        ),
        (r#"["${steps.later.size}", 1]"#, "tuple([number,string])", "fits"),
        (r#"{"a":"${steps.later.id}","b":5}"#, "map(string)", "fits"),
        (r#"{"a":"${steps.later.tags}","b":5}"#, "map(string)", "`a`: expected a string, found a list"),
        (r#"{"a":"${steps.later.id}"}"#, "object({a=string,b=optional(number)})", "fits"),
        (
            r#"{"a":"${steps.later.id}"}"#,
            "object({a=string,b=number})",
            "`b`: expected a number, found nothing",
        ),
        (r#"{"a":"${steps.later.id}","c":1}"#, "object({a=string})", "`c`: there is no `c`; known: a"),
        (r#""${steps.later}""#, "map(string)", "`tags`: expected a string, found a list"),
        (r#""${steps.later}""#, "object({id=string,size=number,tags=set(string),any=bool})", "fits"),
        (
            r#""${steps.later}""#,
            "object({id=string,size=number,tags=any})",
            "`any`: there is no `any`; known: id, size, tags",
        ),
    ];

    for (text, ty, expected) in cases {
        assert_eq!(check(text, ty), expected, "{text} as {ty}");
    }
}
