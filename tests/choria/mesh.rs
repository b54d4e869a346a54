//! Tests that a provisioned Choria server joins a mesh with three settings in the helper's reply.

use quartermaster_lab::mesh::fleet::{APP, FleetMesh, write_app};
use quartermaster_mesh::join::{JoinSettings, MachineIdentity};
use quartermaster_mesh::operator::{OwnBrokerSite, Site as MeshSite};
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_test_support::require;
use serde_json::{Map, Value, json};

use super::networks::{SERVERS_REQUEST, SIGN, issuer_settings, x509_settings};
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;

const NAME: &str = "web1.example.net";

async fn joins(is_x509: bool) {
    let (lab, nats) = (lab(), require::nats_server());
    let mut network = Network::prepare(lab, if is_x509 { Kind::X509 } else { Kind::Issuer }, &[NAME]);
    let (site, server, dir) =
        (Site::open(network.path()), network.server(NAME), tempfile::tempdir().unwrap());
    let (option, trusted, mut settings) = if is_x509 {
        ("--ca", network.file("ca.pem").display().to_string(), x509_settings(&network, &server))
    } else {
        (
            "--issuer",
            std::fs::read_to_string(network.file("issuer.public")).unwrap(),
            issuer_settings(&network, &server),
        )
    };
    let mut mesh = FleetMesh::start(nats, dir.path(), &[option, &trusted]).await.unwrap();
    write_app(dir.path(), "${secret:password}", Value::Null).unwrap();
    mesh.run("vault set own/app/password < good").await.unwrap();
    mesh.run(&format!("assign {NAME} {APP}")).await.unwrap();
    let lines: Map<String, Value> =
        serde_json::from_str(&mesh.run("invite --choria").await.unwrap()).unwrap();
    assert_eq!(lines.len(), 3);
    settings.as_object_mut().unwrap().extend(lines);
    let reply = json!({"configuration": settings});
    if is_x509 {
        std::fs::create_dir(network.file("issued")).unwrap();
        let set = format!(
            "net='{}'\nidentity='{NAME}'\nrest='{}'\nkey=\n",
            network.path().display(),
            &reply.to_string()[1..]
        );
        site.answer_by_script(NAME, &[&set, SERVERS_REQUEST, SIGN].concat());
    } else {
        site.answer(NAME, &reply);
    }
    let config = server.folder().join("server.conf");
    network.start_server(NAME);
    let _provisioner = Provisioner::start(&network);
    network.tap().startup(NAME, "server", 1);

    mesh.restart("machine", &format!("join --choria-config {} --dir web1 --run", config.display()))
        .await
        .unwrap();
    let began = std::time::Instant::now();
    while std::fs::read_to_string(dir.path().join("web1/root/etc/app.conf")).unwrap_or_default() != "good" {
        assert!(began.elapsed().as_secs() < 90, "the server did not get its secret");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    // The proof is worth nothing for another name, with another key, after it has expired, or from another authority.
    let mut trust = OwnBrokerSite::open(&MeshSite::open(&dir.path().join("mesh")).unwrap())
        .unwrap()
        .unwrap()
        .settings
        .trust;
    let ssl = config.with_file_name("ssl");
    if let Ok([key, own]) = std::fs::read(ssl.join("private.pem"))
        .and_then(|key| Ok([key, std::fs::read(ssl.join("certificate.pem"))?]))
    {
        std::fs::write(ssl.join("certificate.pem"), [own, key].join(&b'\n')).unwrap();
    }
    let honest = JoinSettings::from_choria(&config).unwrap();
    let (keys, pins, now) =
        ([(); 3].map(|()| SigningNkey::generate()), [honest.mesh.pin], quartermaster_common::clock::now());
    let request = honest.request(&keys).unwrap();
    trust.verify(&request, &pins, now).unwrap();
    assert!(
        !serde_json::to_string(&request.proof).unwrap().contains("PRIVATE"),
        "the key stays on the server"
    );
    let identity = MachineIdentity::Ed25519(request.proof.document.clone(), SigningNkey::generate());
    for forged in
        [JoinSettings { node: "db1".to_owned(), ..honest.clone() }, JoinSettings { identity, ..honest }]
    {
        assert!(trust.verify(&forged.request(&keys).unwrap(), &pins, now).is_err());
    }
    assert!(trust.verify(&request, &pins, now.plus_seconds(20 * 365 * 86_400)).is_err());
    trust.issuers = vec![hex::encode(keys[0].public().bytes())];
    trust.authorities = vec![rcgen::generate_simple_self_signed([]).unwrap().cert.pem()];
    assert!(trust.verify(&request, &pins, now).is_err());
}

#[tokio::test]
async fn a_server_joins_with_its_token() {
    joins(false).await;
}

#[tokio::test]
async fn a_server_joins_with_its_certificate() {
    joins(true).await;
}
