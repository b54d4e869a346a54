//! Drills for the broker's address in a provisioning.jwt.

use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::machine::{Machine, image};
use super::preflight::is_spared;
use super::scene::Scene;
use crate::support::{free_port, replace};

/// Lets this address lead to the broker, until the result is shut down.
async fn forward(scene: &Scene, address: &str) -> JoinSet<()> {
    let listener = TcpListener::bind(address).await.unwrap();
    let broker = scene.site.broker.address();

    let mut forwarder = JoinSet::new();
    forwarder.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut broker = TcpStream::connect(&broker).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut broker).await });
        }
    });
    forwarder
}

/// A machine whose provisioning.jwt names an address that has been closed since it was provisioned.
async fn behind_closed_address(scene: &mut Scene, address: &str) -> Machine {
    let mut forwarder = forward(scene, address).await;
    scene.restart("").await;

    let jwt = scene.reissue("provisioning.jwt", &json!({"chu": format!("nats://{address}")}), "signer.seed");
    let machine = scene.boot(image(&jwt)).await;
    scene.serves(&machine, 1).await;

    forwarder.shutdown().await;
    machine
}

/// A machine that was provisioned before the broker moved away from this address.
async fn left_behind(scene: &mut Scene, old: &str) -> Machine {
    let new = scene.site.broker.address();
    replace(&scene.path("choria.cfg"), &new, old);
    let machine = behind_closed_address(scene, old).await;

    replace(&scene.path("choria.cfg"), old, &new);
    scene.restart("").await;
    machine
}

pub async fn broker_gone(scene: &mut Scene) {
    let old = format!("127.0.0.1:{}", free_port());

    let machine = left_behind(scene, &old).await;
    let fix = is_spared(scene, &machine, "broker_gone").await;
    fix.says("replace the server's provisioning.jwt");
    machine.replace_jwt(&scene.read("provisioning.jwt"));
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 2).await;

    let machine = left_behind(scene, &old).await;
    is_spared(scene, &machine, "broker_gone").await.says("point the old address at the broker again");
    let _forwarder = forward(scene, &old).await;
    scene.recovers(&machine, 2).await;
}

pub async fn broker_silent(scene: &mut Scene) {
    let address = format!("127.0.0.1:{}", free_port());
    let machine = behind_closed_address(scene, &address).await;

    is_spared(scene, &machine, "broker_silent").await.says("start that broker");
    let _forwarder = forward(scene, &address).await;
    scene.recovers(&machine, 2).await;
}

/// Only the machine has a way to that address, and the instance moves to another one.
pub async fn route_unknown(scene: &mut Scene) {
    let urls = json!({"chu": format!("nats://127.0.0.1:{}", free_port())});
    let machine = scene.boot(image(&scene.reissue("provisioning.jwt", &urls, "signer.seed"))).await;
    scene.serves(&machine, 1).await;

    let address = scene.site.broker.address();
    replace(&scene.path("choria.cfg"), &address, &address.replace("127.0.0.1", "localhost"));
    scene.restart("").await;
    let fix = scene.reports("route_unknown").await;
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 2).await;
}
