//! Tests what somebody can do with the login of a machine that has joined, or with the keys of
//! `quartermaster-mesh serve`.

use async_nats::HeaderMap;
use quartermaster_mesh::broker::{BrokerConnection, Credentials};
use quartermaster_mesh::join::{JoinSettings, MachineIdentity};
use quartermaster_mesh::operator::members;
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh_proto::accounts::{Account, create, kv_stream};
use quartermaster_mesh_proto::join::{IdentityDocument, JoinRequest, MeshMember};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest};
use serde_json::{Value, json};

use crate::support::{Fleet, eventually};

async fn is_denied(connection: &BrokerConnection, subject: &str) {
    connection.client().publish(subject.to_owned(), "{}".into()).await.unwrap();
    eventually(subject, || {
        connection.refused()?.to_lowercase().find(&format!("\"{}\"", subject.to_lowercase()))
    })
    .await;
}

#[tokio::test]
async fn a_stolen_login_gets_no_second_consumer_and_no_row_of_another_machine() {
    let fleet = Fleet::with_app(2, Value::Null).await;
    let web2 = fleet.machines("web2", "first good").await;
    fleet.run(&format!("join --dir web1 < {}", fleet.run("invite web1").await)).await;
    let thief = fleet.login("web1", "web1").await.unwrap();
    let (name, own) = ("provisioner:web1", "mesh-machines.web1.>");
    for subject in [
        create(key::MACHINES, "second", own),
        create(key::MACHINES, "provisioner:web1:once", own),
        create(key::MACHINES, name, "mesh-machines.web2.>"),
        create(key::MACHINES, name, "mesh-machines.>"),
        create(&kv_stream(key::ASSIGNMENTS), name, &key::kv_subject(key::ASSIGNMENTS, ">")),
        "$JS.API.CONSUMER.DELETE.mesh-machines.provisioner:web2".to_owned(),
        "$JS.API.DIRECT.GET.mesh-machines".to_owned(),
        "$JS.API.DIRECT.GET.mesh-machines.mesh-machines.web1.a".to_owned(),
        "mesh-vault.get.provisioner.web2".to_owned(),
        key::VAULT_SERVICE.to_owned(),
        format!("{}.web2.1", key::HEALTH_INBOX),
    ] {
        is_denied(&thief, &subject).await;
    }
    let ask = async |subject: String, headers, body: Value| {
        let reply =
            thief.client().request_with_headers(subject, headers, body.to_string().into()).await.unwrap();
        serde_json::from_slice::<Value>(&reply.payload).unwrap()
    };
    for (config, is_allowed) in [
        (json!({"durable_name": "second", "filter_subject": own}), false),
        (json!({"name": name, "filter_subject": "mesh-machines.web2.>"}), false),
        (json!({"name": name, "filter_subjects": [own, "mesh-machines.web2.>"]}), false),
        // The broker uses the name in the subject.
        (json!({"name": "second", "filter_subject": own}), true),
    ] {
        let reply = ask(
            create(key::MACHINES, name, own),
            HeaderMap::new(),
            json!({"stream_name": key::MACHINES, "config": config}),
        )
        .await;
        assert_eq!(reply["error"].is_null(), is_allowed, "{reply}");
        assert!(!is_allowed || reply["name"] == name, "{reply}");
    }

    // Claiming to have a provider doesn't help.
    let reply =
        ask(key::RENEW.to_owned(), HeaderMap::new(), json!({"node": "web1", "provider": "app"})).await;
    let login = Credentials::new(
        &SigningNkey::read(&fleet.mesh.dir.join("web1/provisioner-broker")).unwrap(),
        reply["logins"]["client"].as_str().unwrap().to_owned(),
    );
    let address = fleet.broker().address();
    let renewed =
        BrokerConnection::connect_as(&address.servers, thief.account().clone(), login, false).await.unwrap();
    is_denied(&renewed, &create(&kv_stream(key::ASSIGNMENTS), name, &key::kv_subject(key::ASSIGNMENTS, ">")))
        .await;

    // It can't empty a bucket, or have replies written over members and groups.
    let record = key::kv_subject(key::COLLECT, "web1.a.b");
    for victim in [key::kv_subject(key::MEMBERS, "member.web2"), key::kv_subject(key::DECLARED, "=40web")] {
        thief.client().publish_with_reply(record.clone(), victim, "x".into()).await.unwrap();
    }
    let mut rollup = HeaderMap::new();
    rollup.insert("Nats-Rollup", "all");
    assert!(ask(record, rollup, json!({})).await["error"].is_object());
    let service = fleet.broker().service().connect(false).await.unwrap();
    let stream = async_nats::jetstream::new(service.mesh.client().clone())
        .get_stream(kv_stream(key::COLLECT))
        .await
        .unwrap();
    assert_eq!(stream.cached_info().config.max_bytes, 1 << 30);
    assert!(fleet.run("machine list").await.contains("web2\tjoined\t@web"));
    fleet.run("config set @web app title second").await;
    Fleet::all_have(&web2, "second good").await;

    let shared = BrokerConnection::connect_as(
        &address.servers,
        Account::Join,
        Credentials::new(&SigningNkey::generate(), address.join_jwt),
        false,
    )
    .await
    .unwrap();
    is_denied(&shared, &create(key::MACHINES, name, own)).await;
}

#[tokio::test]
async fn the_keys_of_the_service_open_neither_the_vault_nor_the_groups() {
    let fleet = Fleet::with_app(2, Value::Null).await;
    drop(fleet.machines("web1", "first good").await);
    let thief = fleet.broker().service().connect(false).await.unwrap();
    let is_refused = async |request: JoinRequest, says: &str| {
        let accepted = Some(request.possession[0].clone());
        let reply = thief
            .ask_vault(ServiceRequest::Member(Box::new(MeshMember {
                request,
                accepted,
                removed: None,
                joined: None,
            })))
            .await
            .unwrap();
        assert!(matches!(&reply, ServiceReply::Refused(reason) if reason.contains(says)), "{reply:?}");
    };
    let keys = [(); 3].map(|()| SigningNkey::generate());
    let invited = async |node: &str| {
        JoinSettings::from_invitation(&fleet.run(&format!("invite {node}")).await).unwrap()
    };
    is_refused(invited("web1").await.request(&keys).unwrap(), "previously registered with a different key")
        .await;

    // It has seen an invitation in a request, but not its private key.
    let mut web2 = invited("web2").await;
    let honest = web2.request(&keys).unwrap();
    let mut document = honest.proof.document.clone();
    web2.identity = MachineIdentity::Ed25519(document.clone(), keys[0].clone());
    is_refused(web2.request(&keys).unwrap(), "not signed with the right keys").await;
    if let IdentityDocument::Invitation { invitation, .. } = &mut document {
        invitation.key = keys[0].public();
    }
    web2.identity = MachineIdentity::Ed25519(document, keys[0].clone());
    is_refused(web2.request(&keys).unwrap(), "not signed by this mesh").await;
    let old = members(&thief.state).await.unwrap().0.remove(0).request;
    is_refused(
        JoinRequest { possession: old.possession.clone(), ..honest },
        "not signed with the right keys",
    )
    .await;

    fleet.run("remove web1").await;
    Fleet::until("[]".to_owned(), async || fleet.run("vault keys --json").await).await;
    is_refused(old, "replaced or removed").await;

    // A declaration that it changes or deletes is written back.
    let groups = fleet.run("group list").await;
    let (stream, head) = (kv_stream(key::DECLARED), key::kv_subject(key::DECLARED, "state.of.the.mesh"));
    let stored = thief
        .state
        .jetstream()
        .get_stream(&stream)
        .await
        .unwrap()
        .get_last_raw_message_by_subject(&head)
        .await
        .unwrap();
    let forged = String::from_utf8(stored.payload.to_vec()).unwrap().replace(r#"number\":"#, r#"number\":9"#);
    assert_ne!(forged.as_bytes(), stored.payload);
    for (subject, body) in [(head, forged), (format!("$JS.API.STREAM.PURGE.{stream}"), String::new())] {
        thief.state.client().request(subject, body.into()).await.unwrap();
        assert_eq!(fleet.run("group list").await, groups);
    }
    fleet.run("group add web web3").await;
}
