//! Pauses and resumes an instance with the NATS messages of docs/control.md, over a Choria broker.
//!
//! The shell runs the page's blocks. The test's own client stands in for `nats`, and uses the same variables.

use std::collections::BTreeMap;

use super::{Folder, has};
use crate::support::PATIENCE;
use crate::support::folder::block;

/// Sends one request with the address and the credentials in `variables`, and returns the reply.
fn request(folder: &Folder, variables: &BTreeMap<&str, &str>, subject: &str, body: &str) -> String {
    let mut options = async_nats::ConnectOptions::new()
        .connection_timeout(PATIENCE)
        .request_timeout(Some(PATIENCE))
        .add_root_certificates(folder.file(variables["NATS_CA"]))
        .user_and_password(variables["NATS_USER"].to_owned(), variables["NATS_PASSWORD"].to_owned());
    if let Some(token) = variables.get("NATS_TOKEN") {
        options = options.token((*token).to_owned());
    }
    if let Some(certificate) = variables.get("NATS_CERT") {
        options =
            options.add_client_certificate(folder.file(certificate), folder.file(variables["NATS_KEY"]));
    }

    actix_rt::System::new().block_on(async {
        let client = options.connect(variables["NATS_URL"]).await.unwrap();
        let reply = client.request(subject.to_owned(), body.to_owned().into()).await.unwrap();
        String::from_utf8_lossy(&reply.payload).into_owned()
    })
}

/// The instance must be running, and not paused. `credential` is the variable for this kind of network.
pub(super) fn pause_and_resume(folder: &Folder, credential: &str) {
    let exports = block("control", "NATS_URL") + &block("control", credential);
    let environment = folder.run(&format!("{exports}env"));
    let variables = environment.lines().filter_map(|line| line.split_once('=')).collect();

    let stand_in = r#"nats() { test "$# $1" = "3 request"; printf '%s\t%s\n' "$2" "$3"; }"#;
    let requests = folder.run(&format!("{stand_in}\n{}", block("control", "nats request")));
    let requests: Vec<_> = requests.lines().map(|line| line.split_once('\t').unwrap()).collect();
    let [pause, resume] = requests[..] else { panic!("{requests:?}") };

    let reply = request(folder, &variables, pause.0, pause.1);
    for words in [r#""verb":"pause""#, r#""changed":true"#, "paused by ann since"] {
        has(&reply, words);
    }
    folder.answer("status", |status| status["ready"]["role"] == "paused");

    let reply = request(folder, &variables, resume.0, resume.1);
    for words in [r#""effect":"pause ended""#, r#""paused":null"#] {
        has(&reply, words);
    }
    folder.answer("status", |status| status["ready"]["role"] == "leading");

    for reason in ["network maintenance", "maintenance is over"] {
        has(&folder.text("provisioner/state/audit.log"), reason);
    }
}
