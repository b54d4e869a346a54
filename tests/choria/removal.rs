//! Follows docs/admission.md#decommission-a-server with real servers, in both kinds of network.
use super::admission::{ADMISSION, AdmissionNetwork, Machine, Shows, in_both_networks};
use super::support::folder::block;
use super::support::{PATIENCE, eventually_blocking_within};

impl AdmissionNetwork {
    /// Its token or certificate; empty if it has none.
    pub fn credential(&self, machine: &Machine) -> String {
        self.folder
            .run(&format!("cd {}; cat server.jwt ssl/certificate.pem 2>/dev/null || true", machine.dir))
    }

    /// Waits for a census that has heard web2 without adopting it.
    pub fn ignores_web2(&self) {
        self.folder.answer("status", |status| status["advice"].to_string().contains("still answers as web2"));
        self.folder.answer("hosts", |page| !page["hosts"].to_string().contains("web2"));
    }

    fn renews(&self, machine: &Machine) {
        let old = self.credential(machine);
        self.order("quartermaster reprovision --all --force --reason test");
        eventually_blocking_within(2 * PATIENCE, "new credentials", || {
            let new = self.credential(machine);
            (!new.is_empty() && new != old).then_some(())
        });
        self.serves(machine);
    }
}

fn theft(option: &str) {
    let mut site = AdmissionNetwork::start(option, ADMISSION);
    site.order("quartermaster invite 'web*.example.net' --uses 50 > old.json");
    let stolen = site.boot("true", "web2", Shows::Attestation, Some("old.json"));
    site.serves(&stolen);
    let credential = site.credential(&stolen);

    site.folder.prints("admission", "--revoke");
    assert!(site.folder.text("removed.txt").contains(&format!("{}\trevoked", site.key_of(&stolen))));
    site.restart_with(ADMISSION, ADMISSION);
    site.ignores_web2();

    site.folder.run(&block("admission", "invite web2"));
    let next = site.boot("next", "web2", Shows::Attestation, Some("invitation.json"));
    assert_eq!(site.serves(&next), site.key_of(&next));
    site.renews(&next);
    assert!(site.is_configured(&stolen), "the call has reached the stolen machine");
    assert_eq!(site.credential(&stolen), credential);

    site.order("quartermaster invite 'rack7-*' > new.json");
    site.folder.run(&format!(
        "mkdir -p false/rack7-1.example.net; cp {}/host* false/rack7-1.example.net",
        stolen.dir
    ));
    let renamed = site.boot("false", "rack7-1", Shows::Attestation, Some("new.json"));
    site.is_pending(&renamed, "host key is revoked");
    assert!(
        site.folder
            .run(&[block("admission", "--dry-run"), block("admission", "is retired")].concat())
            .contains("removed 1 server\n  rack7-1")
    );
}

fn both_in_provisioning_mode(option: &str) {
    let mut site = AdmissionNetwork::start(option, ADMISSION);
    let removed = site.boot("false", "web2", Shows::Attestation, None);
    site.is_pending(&removed, "presented no invitation");
    site.folder.comes_to_print("admission", "--state pending");
    site.folder.run(&block("admission", "--revoke"));
    site.is_pending(&removed, "host key is revoked");

    site.folder.run(&block("admission", "invite web2"));
    let next = site.boot("next", "web2", Shows::Attestation, Some("invitation.json"));
    assert_eq!(site.serves(&next), site.key_of(&next));
    site.folder.logs("Several machines answer as web2");

    site.renews(&next);
    assert_eq!(site.credential(&removed), "");
}

fn site_without_admission(option: &str) {
    let mut site = AdmissionNetwork::start(option, "# no admission");
    let [web1, web2] = ["web1", "web2"].map(|name| site.boot("true", name, Shows::Nothing, None));
    site.serves(&web1);
    site.serves(&web2);
    site.folder.run(&block("admission", "--revoke"));
    site.renews(&web1);
    site.ignores_web2();

    site.reset(web2);
    let web2 = site.boot("true", "web2", Shows::Nothing, None);
    site.is_pending(&web2, "was removed by ann");
}

in_both_networks!(theft, both_in_provisioning_mode, site_without_admission);
