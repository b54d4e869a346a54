//! Set-ups with which the Choria Provisioner starts.

use super::site::{CFG, Site, YAML};

#[test]
fn unused_settings_only_warn() {
    for (setting, enabling) in [
        ("jwt_verify_cert: FOLDER/none", "features: {jwt: true}"),
        ("jwt_signing_key: FOLDER/none", "features: {ed25519: true}\njwt_verify_cert: FOLDER/cert.pem"),
        ("cert_deny_list: ['(']", "features: {pki: true}"),
        ("web: {read_token_file: FOLDER/none}", "listen: 127.0.0.1:0"),
        ("cluster: {bucket: a.b}", "leader_election: true"),
        ("providers: {p: {source: 'exec:./none'}}", "steps: {before: [{name: s, provider: p, action: a}]}"),
    ] {
        Site::new(&format!("{YAML}{setting}\n"), CFG).checked(0, &["(not used, because"]);
        for more in [enabling, "strict: true"] {
            Site::new(&format!("{YAML}{setting}\n{more}\n"), CFG).checked(1, &["p.yaml:4:"]);
        }
    }
}

#[test]
fn unknown_key_in_an_unused_section_is_an_error() {
    Site::new(&format!("{YAML}web: {{anonymus_read: true}}\n"), CFG).checked(1, &["`web.anonymous_read`"]);
}

#[test]
fn own_identity_is_made_usable() {
    for (written, used) in [
        ("prov@site1", "prov_site1"),
        ("prov.example.net.", "prov.example.net"),
        ("prov.example.net # primary", "prov.example.net"),
    ] {
        Site::new(YAML, &format!("{CFG}identity = {written}\n"))
            .checked(0, &[&format!("this instance uses the name {used};")]);
    }
    Site::new(YAML, &format!("{CFG}identity = ...\n")).checked(1, &["`identity`"]);
}

#[test]
fn lost_lines_of_choria_cfg_are_named() {
    for (line, words) in [
        ("\u{feff}plugin.choria.srv_domain = a", "byte order mark"),
        ("Plugin.Choria.SRV_Domain = a", "case-sensitive: write `plugin.choria.srv_domain`"),
        ("Identity = a", "case-sensitive"),
        ("plugn.choria.srv_domain = a", "did you mean `plugin.choria.srv_domain`"),
        ("\u{200b}ttl = 60", "did you mean `ttl`"),
        ("plugin.choria.srv_domain = a # b", "the comment is part of the value"),
    ] {
        Site::new(YAML, &format!("{line}\n{CFG}")).checked(0, &["choria.cfg:1:", words]);
    }
}

#[test]
fn program_that_cannot_start_is_explained() {
    let site = Site::new(YAML, CFG);
    for script in ["cat\n", "\u{feff}#!/bin/sh\ncat\n"] {
        site.write("helper", script, 0o755);
        site.checked(1, &["does not begin with `#!`"]);
    }
    let steps = "providers: {p: {source: 'exec:./helper --x 1'}}\nsteps: {before: [{name: s, provider: p, action: a}]}\n";
    let site = Site::new(&format!("{YAML}{steps}"), CFG);
    site.checked(1, &["helper --x 1", "cannot contain command-line arguments"]);
    let errors = super::site::stderr(&site.run(&["steps", "plan", "p.yaml"]));
    assert!(
        errors.contains("helper --x 1") && errors.contains("cannot contain command-line arguments"),
        "{errors}"
    );
}
