//! Tests in a browser that an admin enrolls real servers with host key attestation: by an invitation, and by hand.

#[path = "../system/support/browser.rs"]
#[expect(dead_code, reason = "tests/system uses the rest")]
mod browser;

use self::browser::{Browser, browsers};
use super::admission::{AdmissionNetwork, PATIENT_ADMISSION, Shows};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_admin_enrolls_attested_servers() {
    let browsers = browsers();
    let mut site = AdmissionNetwork::start("", PATIENT_ADMISSION);
    let url = format!("http://{}", site.folder.run("printf %s $LISTEN"));
    let browser = Browser::start(browsers).await;
    browser.go(&format!("{url}/invitations")).await;
    browser.enter("#who", "kim@ops").await;
    browser.enter("#token", site.folder.text("provisioner/admin.token").trim()).await;
    browser.press_enter("#token").await;

    browser.enter("[name='field.name']", "web*.example.net").await;
    browser.click("button[value=invite]").await;
    browser.until("#invitation", "quartermaster_invitation").await;
    std::fs::write(site.folder.file("invitation.json"), browser.text("#invitation").await).unwrap();
    let invited = site.boot("true", "web1", Shows::Attestation, Some("invitation.json"));
    let uninvited = site.boot("true", "db1", Shows::Attestation, None);

    site.serves(&invited);
    browser.go(&format!("{url}/hosts/web1.example.net")).await;
    browser.until("p.now", "Serving").await;
    browser.until("#details", &site.key_of(&invited)).await;

    let key = site.key_of(&uninvited);
    site.wait(&uninvited, |now| now["state"] == "pending" && now["machine"]["pending_key"] == key);
    browser.go(&format!("{url}/hosts/db1.example.net")).await;
    browser.click("button[name='confirm.accept']").await;
    browser.until("#consequence", &key).await;
    browser.enter("#why", "its console shows this key").await;
    browser.press_enter("#why").await;
    browser.until(".receipt", "The machine was accepted.").await;

    assert_eq!(site.serves(&uninvited), key);
    browser.until("p.now", "Serving").await;
    assert_eq!(browser.complaints().await, [""; 0]);
    browser.quit().await;
}
