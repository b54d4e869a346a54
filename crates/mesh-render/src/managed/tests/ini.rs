//! Plain INI.

use super::*;

#[test]
fn ini_keys_are_set_where_they_stand() {
    check(
        Format::Ini,
        "; theirs\n[a]\n  Port=1 \nflag\n\n[b]\nx = 1\n",
        "[a]\nPort = 2\nnew=3\n[c]\ny = 4\n",
        "; theirs\n[a]\n  Port=2 \nflag\nnew=3\n\n[b]\nx = 1\n\n[c]\ny = 4\n",
    );
    check(Format::Ini, "x=1", "y = 2", "x=1\ny = 2\n");
    check(Format::Ini, "[a]\r\nx=1\r\n", "[a]\nx=2", "[a]\r\nx=2\r\n");
    check(Format::Ini, "", "[a]\nx=2", "[a]\nx=2\n");
}

#[test]
fn ini_keys_that_left_go_and_so_does_an_empty_section_of_ours() {
    check_steps(Format::Ini, "[a]\nx=1\n", &["[a]\ny=1\nz=2\n[b]\nk=1\n", "[a]\nz=2\n"], "[a]\nx=1\nz=2\n");
    check_steps(Format::Ini, "[b]\n# keep\n", &["[b]\nk=1\n"], "[b]\n# keep\nk=1\n");
}

#[test]
fn ini_values_over_several_lines_are_replaced_whole() {
    check(Format::Ini, "[a]\nx = 1\n  and 2\n  and 3\ny=1\n", "[a]\nx = 9", "[a]\nx = 9\ny=1\n");
}

#[test]
fn ini_doubts_are_refused() {
    for (target, fragment, line) in [
        ("[a]\nx=1\nx=2\n", "[a]\nx=3", 3),
        ("A=1 ; export A\n", "A=2", 1),
        ("[a]\nx = ban\n  dest = root\n", "[a]\nx = log", 3),
        ("[a]\nPort = 1\n", "[a]\nport = 2", 2),
        ("[a]\nx = 1\n  port=2\n", "[a]\nport = 3", 3),
        ("[server]\nx = 1\n  skip-networking\n", "[server]\nx = 2", 3),
        ("[mysqld]\nx = 1\nx = 2\n", "[mysqld]\nx = 3", 3),
    ] {
        let error = merge(
            &Format::Ini.into(),
            "m",
            Some(target.as_bytes()),
            fragment.as_bytes(),
            &FileClaims::default(),
        )
        .unwrap_err();
        assert!(
            matches!(&error, ManagedError::Dialects { line: found, dialects } if *found == line && dialects.len() > 1),
            "{target}: {error}"
        );
    }
    check_damaged(Format::Ini, "", "x=3\n[a]\nx: 3\nx=4", "has a duplicate of a key");
    check_damaged(Format::Ini, "", "just text", "neither");
    check_damaged(Format::Env, "A=1 run\n", "A=2", "cannot tell where the value");
}

#[test]
fn plain_ini_works_where_the_dialects_agree() {
    for (target, fragment, expected) in [
        (
            "[client]\nuser = a\n\n[mysqld] # server\nport = 1\n",
            "[client]\nport = 2",
            "[client]\nuser = a\nport = 2\n\n[mysqld] # server\nport = 1\n",
        ),
        ("[a]\nx = ban\n  mail[to=root]\n", "[a]\nx = log", "[a]\nx = log\n"),
        (
            "[Service]\nExecStart=/bin/a \\\n  --port=1\n",
            "[Service]\nExecStart=/bin/b",
            "[Service]\nExecStart=/bin/b\n",
        ),
        (
            "[Service]\nExecStart=/bin/sh -c 'a ; b'\n",
            "[Service]\nExecStart=/bin/b",
            "[Service]\nExecStart=/bin/b\n",
        ),
        ("OPTS=\"-a\n-b\"\nX=1\n", "OPTS=\"-c\"", "OPTS=\"-c\"\nX=1\n"),
        ("export A=1\ncat <<E\nA=3\nE\n", "A=2", "export A=2\ncat <<E\nA=3\nE\n"),
        ("A=1\nif true; then\n  A=3\nfi\n", "A=2", "A=1\nif true; then\n  A=3\nfi\nA=2\n"),
        ("[a]\ncolor = #fff\nlist=a;b;\n", "[a]\ncolor = #000\nlist=c;", "[a]\ncolor = #000\nlist=c;\n"),
        ("net.a = 1\nnet.b=\n", "net.a = 2\nnet.b = 3", "net.a = 2\nnet.b=3\n"),
        ("Include x\n[a]\nk = 1\n", "[a]\nk = 2", "Include x\n[a]\nk = 2\n"),
    ] {
        check(Format::Ini, target, fragment, expected);
        check_steps(Format::Ini, target, &[fragment], expected);
    }
    check_steps(Format::Ini, "[a]\nx = 1\n", &["[a]\nx = a # b", "[a]\nx = c"], "[a]\nx = c\n");
}

/// Files of programs whose dialects have no name: Postfix, Samba, `ConfigObj`, KDE and `WireGuard`.
#[test]
fn plain_ini_edits_other_dialects() {
    for (target, fragment, replaced) in [
        ("host = old\nnets = 127.0.0.0/8\n  [::1]/128\n", "host = new", "old"),
        ("nets = 127.0.0.0/8\n\t[::1]\nhost = old\n", "host = new", "old"),
        ("relay =\n  [mail.example.net]:587\nhost = old\n", "host = new", "old"),
        (
            "nets = a\n  [::1]/128 [fe80::]/10\n  b\nhost = x\n",
            "nets = new",
            "a\n  [::1]/128 [fe80::]/10\n  b",
        ),
        ("maps = hash:/a,\n  hash:/b\nhost = x\n", "maps = new", "hash:/a,\n  hash:/b"),
        ("# Samba\n[global]\nworkgroup = old\n   log file = x\n", "[global]\nworkgroup = new", "old"),
        ("# Samba\n[global]\nworkgroup = x\n   log file = old\n", "[global]\nlog file = new", "old"),
        ("app.name = old\n  app.port:8080\n", "app.name = new", "old"),
        ("top = 1\n[a]\nk = old\n[[b]]\nk = 1\n", "[a]\nk = new", "old"),
        ("top=1\n[a]\nk=1\n[a][b]\nk=old\n", "[a][b]\nk=new", "old"),
        ("[a]\nk = old\n[b] // other\nk = 1\n", "[a]\nk = new", "old"),
        ("[Peer]\nKey = a\nEndpoint = old\n[Peer]\nKey = b\n", "[Peer]\nEndpoint = new", "old"),
    ] {
        let expected = target.replace(replaced, "new");
        check(Format::Ini, target, fragment, &expected);
        check_steps(Format::Ini, target, &[fragment], &expected);
    }
    check(Format::Ini, "nets = a\n  [::1]/128\n", "host = new", "nets = a\n  [::1]/128\nhost = new\n");
}

#[test]
fn sections_that_stand_for_several_things_are_refused() {
    let routes = "[Route]\nGateway=1\n[Route]\nGateway=2\n";
    check_damaged(
        Format::Systemd,
        routes,
        "[Route]\nGateway=3\n",
        "the file repeats a section that the module manages",
    );
    check_damaged(Format::Ini, "", routes, "the new content repeats a section that the module manages");
    check(Format::Systemd, routes, "[Link]\nMTU=3\n", &format!("{routes}\n[Link]\nMTU=3\n"));
    check_damaged(
        Format::Php,
        "[PHP]\nmemory_limit = 1\n",
        "memory_limit = 2\n",
        "different section of the file (line 2)",
    );
}

#[test]
fn one_section_is_not_spread_over_peers() {
    let peers = "[Peer]\nKey = a\nShared = old\n[Peer]\nKey = b\nEndpoint = old\n";
    check_damaged(
        Format::Ini,
        peers,
        "[Peer]\nShared = new\nEndpoint = new\n",
        "repeats a section that the module manages",
    );
}

#[test]
fn shell_names_are_set_before_they_are_used() {
    check_steps(Format::Env, "A=1\nB=2\n", &["BASE=/opt\nA=$BASE/x\n"], "BASE=/opt\nA=$BASE/x\nB=2\n");
}

#[test]
fn lines_that_others_add_leave_nothing_of_ours_behind() {
    for (format, fragment, added, is_merged_again, expected) in [
        (Format::Env, "A=ours\n", "A=mine\n", true, "A=old\n"),
        (Format::Ini, "[s]\nk = 1\n", "  y = 2\n", false, "[s]\n  y = 2\n"),
    ] {
        let target = if format == Format::Env { "A=old\n" } else { "[s]\n" };
        let run = |target: &str, ours: &FileClaims| {
            merge(&format.into(), "m", Some(target.as_bytes()), fragment.as_bytes(), ours).unwrap()
        };
        let Merged { content, mut ours } = run(target, &FileClaims::default());
        let mut content = text(&content) + added;
        if is_merged_again {
            let merged = run(&content, &ours);
            (content, ours) = (text(&merged.content), merged.ours);
        }
        assert_eq!(text(&withdraw(&format.into(), "m", content.as_bytes(), &ours).unwrap()), expected);
    }
}

#[test]
fn an_earlier_line_with_our_value_is_not_ours() {
    check_steps(Format::Properties, "a=\na 1\n", &["a=\n"], "a=\na= \n");
}

#[test]
fn a_continued_value_is_not_given_back_by_halves() {
    let run = |target: &[u8], fragment: &str, ours: &FileClaims| {
        merge(&Format::Ini.into(), "m", Some(target), fragment.as_bytes(), ours)
    };
    let first = run(b"! note\na=old\n", "a=x\\\n   b=2\n", &FileClaims::default()).unwrap();
    assert!(matches!(run(&first.content, "flag \n", &first.ours), Err(ManagedError::Unclear { line: 2 })));
}
