//! Tests what the verdict says about brokers that accept the connection.

use time::{Duration, OffsetDateTime};

use super::{on_the_web, run, start};
use crate::fleet::canary::FLEET_LOGIN;
use crate::support::BrokerOptions;
use crate::support::site::Site;

fn denying(subject: &str) -> BrokerOptions {
    let user = format!("{{user: a, password: a, permissions: {{subscribe: {{deny: '{subject}'}}}}}}");
    BrokerOptions::new().extra(&format!("no_auth_user: a\nauthorization {{users: [{user}]}}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refused_subscription_shows() {
    for subject in ["provisioning.reply.", "mcollective.reply.", "choria.lifecycle."] {
        let site = Site::with(denying(&format!("{subject}>")));
        site.yaml(FLEET_LOGIN);
        let message = format!("the broker refuses the subscription to `{subject}");

        let checked = run(&site, "check --connect --json").await;
        assert!(checked.code == Some(1) && checked.out.contains(&message), "{checked:?}");
        on_the_web(&start(&site).await, &format!("^✗ {message}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refusal_ends_with_its_connection() {
    let mut site = Site::with(denying("quartermaster.>"));
    let process = start(&site).await;
    on_the_web(&process, r"^\? no server has been discovered yet; the broker refuses a subscription$").await;

    site.broker.reload_with(&denying("provisioning.>"));
    on_the_web(&process, "^✗ the broker refuses the subscription to `provisioning.reply").await;

    site.broker.restart_with(denying("other"));
    on_the_web(&process, r"^\? no server has been discovered yet$").await;
}

/// A broker with a certificate that ends at this time, and that is added to the site's `trusted.pem`.
fn presenting(site: &Site, end: OffsetDateTime) -> BrokerOptions {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_after = end;
    let certificate = params.self_signed(&key).unwrap().pem();

    let trusted = std::fs::read_to_string(site.path("trusted.pem")).unwrap_or_default();
    std::fs::write(site.path("trusted.pem"), trusted + certificate.as_str()).unwrap();
    let file = site.path(&format!("{}.pem", end.unix_timestamp()));
    std::fs::write(&file, certificate + key.serialize_pem().as_str()).unwrap();
    BrokerOptions::new()
        .extra(&format!("tls {{cert_file: '{0}', key_file: '{0}', timeout: 30}}", file.display()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn ending_certificate_shows_until_reloaded() {
    let site = Site::new();
    let end = OffsetDateTime::now_utc() + Duration::minutes(8);
    let broker = presenting(&site, end).start();
    let ca = site.path("trusted.pem");
    site.yaml(&format!("control: {{server: 'tls://127.0.0.1:{}', ca: '{}'}}", broker.port(), ca.display()));
    let message = format!("expires at {}T{:02}:{:02}", end.date(), end.hour(), end.minute());

    let checked = run(&site, "check --connect --json").await;
    assert!(checked.code == Some(0) && checked.out.contains(&message), "{checked:?}");
    let process = start(&site).await;
    on_the_web(&process, &format!("^✗ the broker's certificate {message}")).await;

    broker.reload_with(&presenting(&site, end + Duration::days(90)));
    on_the_web(&process, r"^\? no server has been discovered yet$").await;
}
