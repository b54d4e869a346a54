//! Compares the verdicts of `helper test` with what real servers do. A reply is good if its server then answers Choria's own client.
use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Value, json};

use super::control::answered;
use super::networks::{issuer_settings, x509_settings};
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;
use super::support::{PATIENCE, eventually_blocking_within};

/// The first label of the server's name, whether it comes into service, and a jq filter that changes a good reply.
type Row = (&'static str, bool, &'static str);

/// This server tries default broker, `puppet`, which a site may have. So its reply gets a warning instead of an error.
const UNCERTAIN: &str = "no-brokers.example.net";

#[rustfmt::skip]
const TOKENS: [Row; 26] = [
    ("plain", true, "."),
    ("no-identity", true, r#"unset("identity")"#),
    ("provision-no", true, r#"set("plugin.choria.server.provision"; "no")"#),
    ("no-scheme", true, r#".configuration["plugin.choria.middleware_hosts"] |= ltrimstr("nats://")"#),
    ("two-collectives", true, r#"set("collectives"; "choria,web")"#),
    ("unsigned-replies", true, r#"set("plugin.security.choria.sign_replies"; "false")"#),
    ("unknown-setting", true, r#"set("plugin.site.rack"; "r1")"#),
    ("provision-true", false, r#"set("plugin.choria.server.provision"; "true")"#),
    ("no-provision", false, r#"unset("plugin.choria.server.provision")"#),
    ("no-brokers", false, r#"unset("plugin.choria.middleware_hosts")"#),
    ("no-port", false, r#"set("plugin.choria.middleware_hosts"; "localhost")"#),
    ("provider-file", false, r#"set("plugin.security.provider"; "file")"#),
    ("no-provider", false, r#"unset("plugin.security.provider")"#),
    ("no-token-file", false, r#"unset("plugin.security.choria.token_file")"#),
    ("other-seed-file", false, r#".configuration["plugin.security.choria.seed_file"] += ".old""#),
    ("no-issuer", false, r#"unset("plugin.security.issuer.names")"#),
    ("no-issuer-key", false, r#"unset("plugin.security.issuer.choria.public")"#),
    ("other-issuer-key", false, r#"set("plugin.security.issuer.choria.public"; "1454a451cdefe5937da64a79faffa6e54f3c083ae78f72bb7f39a7aa37975c8b")"#),
    ("issuer-and-signers", false, r#"set("plugin.security.choria.trusted_signers"; .configuration["plugin.security.issuer.choria.public"])"#),
    ("other-identity", false, r#"set("identity"; "renamed.example.net")"#),
    ("other-organisation", false, r#".server_claims.ou = "acme""#),
    ("token-for-web", false, r#".server_claims.collectives = ["web"]"#),
    ("empty-collective", false, r#"set("collectives"; "choria,")"#),
    ("spaced-collective", false, r#"set("collectives"; "choria,New York")"#),
    ("anonymous", false, r#"set("plugin.security.server_anon_tls"; "true")"#),
    ("policy-name", false, r#".action_policies["rpcutil.txt"] = "policy default deny""#),
];

#[rustfmt::skip]
const CERTIFICATES: [Row; 17] = [
    ("plain", true, "."),
    ("bundle", true, ".ca = $other + .ca"),
    ("intermediate", true, ".certificate = $below + $intermediate"),
    ("no-ssldir", true, "del(.ssldir)"),
    ("readme", false, r#"unset("plugin.security.file.certificate") | unset("plugin.security.file.key") | unset("plugin.security.file.ca")"#),
    ("no-ca-setting", false, r#"unset("plugin.security.file.ca")"#),
    ("other-key-file", false, r#".configuration["plugin.security.file.key"] += ".old""#),
    ("provider-choria", false, r#"set("plugin.security.provider"; "choria")"#),
    ("provider-typo", false, r#"set("plugin.security.provider"; "files")"#),
    ("no-certificate", false, "del(.certificate)"),
    ("no-ca", false, "del(.ca)"),
    ("other-ca", false, ".ca = $other"),
    ("other-key", false, ".certificate = $foreign"),
    ("intermediate-in-ca", false, ".certificate = $below | .ca += $intermediate"),
    ("only-server-auth", false, ".certificate = $serving"),
    ("ca-for-brokers", false, ".certificate = $wrong_usage"),
    ("ca-constrained", false, ".certificate = $wrong_name"),
];

/// Makes further authorities with OpenSSL.
const AUTHORITIES: &str = r"
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'
$new -subj /CN=other -keyout other.key -out other.pem
$new -subj /CN=intermediate -CA ca.pem -CAkey ca.key -addext basicConstraints=critical,CA:TRUE -keyout intermediate.key -out intermediate.pem
$new -subj /CN=brokers -CA ca.pem -CAkey ca.key -addext extendedKeyUsage=serverAuth -keyout brokers.key -out brokers.pem
$new -subj /CN=narrow -CA ca.pem -CAkey ca.key -addext 'nameConstraints=permitted;DNS:example.org' -keyout narrow.key -out narrow.pem
echo subjectAltName=DNS:ca-constrained.example.net > named.ext
";

/// Sets the variables of the filters, and prints the certificates of a good reply. `$1` is the helper's input.
const SIGN: &str = r#"
sign() {
  jq -r .csr.csr "$input" | openssl x509 -req -CA "$1.pem" -CAkey "$1.key" -days 1 -set_serial "$$" -extfile "$2.ext" 2>/dev/null
}
input=$1
set -- --arg own "$(sign ca client)" --arg below "$(sign intermediate client)
" --arg serving "$(sign ca server)" --rawfile ca ca.pem --rawfile other other.pem --rawfile intermediate intermediate.pem --rawfile foreign tap.pem
set -- "$@" --arg wrong_usage "$(sign brokers client; cat brokers.pem)" --arg wrong_name "$(sign narrow named; cat narrow.pem)"
"#;
const FUNCTIONS: &str =
    "def set($key; $value): .configuration[$key] = $value; def unset($key): del(.configuration[$key]);";

fn prepare(kind: Kind, rows: &[Row]) -> (Network, Vec<&'static str>) {
    let names: Vec<&'static str> =
        rows.iter().map(|(label, ..)| &*format!("{label}.example.net").leak()).collect();
    let mut network = Network::prepare(lab(), kind, &names);
    let site = Site::open(network.path());
    if kind == Kind::X509 {
        let script = format!(
            "{AUTHORITIES}echo extendedKeyUsage=clientAuth > client.ext; echo extendedKeyUsage=serverAuth > server.ext"
        );
        assert!(
            Command::new("sh")
                .args(["-ec", &script])
                .current_dir(network.path())
                .output()
                .unwrap()
                .status
                .success()
        );
    }
    for (name, (.., filter)) in names.iter().zip(rows) {
        let server = network.server(name);
        let (start, reply) = if kind == Kind::X509 {
            (
                SIGN,
                format!(
                    "{} + {{certificate: $own, ca: $ca}}",
                    json!({"configuration": x509_settings(&network, &server), "ssldir": server.path("ssl")})
                ),
            )
        } else {
            ("set --", json!({"configuration": issuer_settings(&network, &server)}).to_string())
        };
        let dir = network.path().display();
        site.answer_by_script(
            name,
            &format!("cd '{dir}'\n{start}\njq -n \"$@\" '{FUNCTIONS} {reply} | {filter}'\n"),
        );
    }
    for name in &names {
        network.start_server(name);
    }
    (network, names)
}

/// Why `helper test` expects this server to fail, for its first input.
fn objections(network: &Network, config: &str, name: &str) -> Vec<Value> {
    let mut test = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    test.args(["helper", "test", "--json", "--config", config, "--choria-config", "choria.cfg", "--server"]);
    let run = test.arg(format!("received/{name}/0")).current_dir(network.path()).output().unwrap();
    let report: Value = serde_json::from_slice(&run.stdout).unwrap_or_else(|_| panic!("{run:?}"));
    assert_eq!(report["ended"]["status"], 0, "{name}: {report}");

    let errors = report["errors"].as_array().unwrap().clone();
    if name != UNCERTAIN {
        return errors;
    }

    assert!(errors.is_empty(), "{errors:?}");
    let warnings = report["warnings"].as_array().unwrap();
    warnings
        .iter()
        .filter(|warning| warning.to_string().contains("default broker, `puppet`"))
        .cloned()
        .collect()
}

/// With `sends_all`, the servers get even the responses that Quartermaster refuses.
fn compare(kind: Kind, rows: &[Row], collective: &str, sends_all: bool) {
    let (network, names) = prepare(kind, rows);
    Provisioner::configure(&network, "all.yaml", |yaml| yaml + "helper_timeout: 1m\nretry: {first: 15s}\n");
    let start = if sends_all { Provisioner::start_without_checks } else { Provisioner::start_with };
    let mut provisioner = start(&network, "all.yaml");
    for (name, (_, is_good, _)) in names.iter().zip(rows) {
        if sends_all || *is_good {
            network.tap().answer(name, "configure", 1);
        } else {
            provisioner.says(&[name, "not come into service"]);
        }
    }
    let verdicts: Vec<_> = names.iter().map(|name| (*name, objections(&network, "all.yaml", name))).collect();
    let expected: BTreeSet<_> =
        names.iter().zip(rows).filter(|(_, row)| row.1).map(|(name, _)| (*name).to_owned()).collect();
    let judged: BTreeSet<_> =
        verdicts.iter().filter(|(_, errors)| errors.is_empty()).map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(judged, expected, "{verdicts:#?}");

    let answering = || {
        let names = network.client(collective, "ping --names --timeout=3").stdout;
        String::from_utf8(names).unwrap().lines().map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let mut seen = BTreeSet::new();
    eventually_blocking_within(PATIENCE, "the good servers", || {
        seen.extend(answering());
        seen.is_superset(&expected).then_some(())
    });
    // Servers restart two seconds after their call, so by now the others have had their chance too.
    std::thread::sleep(std::time::Duration::from_secs(4));
    seen.extend(answering());
    assert_eq!(seen, expected);
}

#[test]
fn only_good_tokens_come_into_service() {
    compare(Kind::Issuer, &TOKENS, "choria", false);
}

#[test]
fn only_good_certificates_come_into_service() {
    compare(Kind::X509, &CERTIFICATES, "mcollective", false);
}

#[test]
#[ignore = "long: builds an earlier release"]
fn verdicts_on_tokens_are_those_of_real_servers() {
    compare(Kind::Issuer, &TOKENS, "choria", true);
}

#[test]
#[ignore = "long: builds an earlier release"]
fn verdicts_on_certificates_are_those_of_real_servers() {
    compare(Kind::X509, &CERTIFICATES, "mcollective", true);
}

/// `settings` are added to provisioner.yaml. The rows are a good response, a wrong value and a missing one.
fn refuses(settings: &str, refuses_missing: bool) {
    let (network, names) = prepare(Kind::Issuer, &[TOKENS[0], TOKENS[11], TOKENS[13]]);
    Provisioner::configure(&network, "test.yaml", |yaml| yaml + settings);
    let mut provisioner = Provisioner::start_with(&network, "test.yaml");
    network.tap().startup(names[0], "server", 1);

    let mut is_kept_waiting = |name: &'static str, words: &str| {
        provisioner.says(&[name, "would not come into service with this configuration", words]);
        assert!(
            network.tap().requests(name, "configure").is_empty() && !network.server(name).has("server.conf")
        );
    };
    is_kept_waiting(names[1], "must be `choria`");
    if refuses_missing {
        return is_kept_waiting(names[2], "token_file");
    }

    network.tap().answer(names[2], "configure", 1);
    let warnings = answered(&network, &["status"])["warnings"].to_string();
    assert!(
        warnings.contains("will probably keep it out of service") && warnings.contains(names[2]),
        "{warnings}"
    );
}

#[test]
fn only_a_wrong_value_is_refused_by_default() {
    refuses("", false);
}

#[test]
fn strict_refuses_a_missing_value_too() {
    refuses("strict: true\n", true);
}

/// Provisions a server with `strict` in one network, for another that has its own broker and its own CA or issuer.
fn send_to_other_network(kind: Kind) {
    const NAME: &str = "web1.example.net";
    let production = Network::prepare(lab(), kind, &[NAME]);
    let mut first = Network::prepare(lab(), kind, &[NAME]);
    let site = Site::open(first.path());
    let server = first.server(NAME);

    if kind == Kind::X509 {
        let reply =
            json!({"configuration": x509_settings(&production, &server), "ssldir": server.path("ssl")});
        let folder = production.path().display();
        let script = format!(
            "cd '{folder}'\necho extendedKeyUsage=clientAuth > client.ext\n\
             jq -r .csr.csr \"$1\" | openssl x509 -req -CA ca.pem -CAkey ca.key -days 1 -set_serial 7 -extfile client.ext |\n\
             jq -Rs --rawfile ca ca.pem '{reply} + {{certificate: ., ca: $ca}}'\n"
        );
        site.answer_by_script(NAME, &script);
    } else {
        site.answer(NAME, &json!({"configuration": issuer_settings(&production, &server)}));
    }

    let signer_of = |network: &Network| network.file("signer.").display().to_string();
    Provisioner::configure(&first, "strict.yaml", |yaml| {
        yaml.replace(&signer_of(&first), &signer_of(&production)) + "strict: true\nhelper_timeout: 1m\n"
    });
    first.start_server(NAME);
    let mut provisioner = Provisioner::start_with(&first, "strict.yaml");

    production.tap().startup(NAME, "server", 1);
    provisioner.says(&[NAME, "possible cause if the server does not come into service"]);
    assert_eq!(objections(&first, "strict.yaml", NAME), Vec::<Value>::new());
}

#[test]
fn strict_allows_brokers_with_another_ca() {
    send_to_other_network(Kind::X509);
}

#[test]
fn strict_allows_brokers_with_another_issuer() {
    send_to_other_network(Kind::Issuer);
}
