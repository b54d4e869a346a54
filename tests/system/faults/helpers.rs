//! Fault tests of the site's helper: many helpers hang, fail or flood their output.

use super::stage::{Row, Stage};

/// Sets the shell lines that every helper runs from now on; `None` removes them.
fn weather(stage: &Stage, storm: Option<&str>) {
    let file = stage.path("storm");
    match storm {
        Some(lines) => {
            // Replace the file atomically, because a helper may be reading it.
            let new = stage.path("storm.new");
            std::fs::write(&new, lines).unwrap();
            std::fs::rename(&new, &file).unwrap();
        }
        None => drop(std::fs::remove_file(&file)),
    }
}

/// Runs the rounds with faulty helpers. In about one round of five they work, so that some servers get through.
async fn storms(name: &'static str, storm: &'static str) {
    let row = Row {
        // Runs the current shell lines, if there are any.
        helper: "if [ -e DIR/storm ]; then . DIR/storm; fi",
        yaml: "helper_timeout: 1s",
        ..Row::new(name)
    };
    let mut stage = Stage::start(row).await;
    stage
        .rounds(async |stage, _| {
            let calm = rand::RngExt::random_bool(&mut stage.rng, 0.2);
            weather(stage, (!calm).then_some(storm));
        })
        .await;
    weather(&stage, None);
    stage.judge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helpers_that_all_hang_lose_no_server() {
    // One process hangs in the foreground, another one keeps the pipes open.
    storms("helpers hang", "sleep 15 & sleep 15\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helpers_that_all_fail_lose_no_server() {
    storms("helpers fail", "echo no such role >&2; exit 1\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helpers_that_all_flood_lose_no_server() {
    // 8 MB on stderr, part of it without line breaks, then endless output on stdout.
    let flood = "{ yes 'all work and no play' | head -c 4000000; head -c 4000000 /dev/zero; } >&2; yes\n";
    storms("helpers flood", flood).await;
}
