//! Tests the event streams of live pages.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use quartermaster_actors::control::RunState;

use super::support::*;
use crate::web::live::MAX_VIEWERS;
use crate::web::{AccessSettings, TokenSource};

/// An event stream, read line by line.
struct Events {
    lines: BufReader<TcpStream>,
}

impl Events {
    fn open(site: &TestServer, more: &str) -> Self {
        Self::of(site, "/", more)
    }

    /// Opens the event stream of this page.
    fn of(site: &TestServer, page: &str, more: &str) -> Self {
        let mut stream = TcpStream::connect(site.address).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let host = site.address;
        stream
            .write_all(format!("GET /events{page} HTTP/1.1\r\nHost: {host}\r\n{more}\r\n").as_bytes())
            .unwrap();
        Self { lines: BufReader::new(stream) }
    }

    /// Skips all lines up to the next one that starts like this.
    fn line(&mut self, beginning: &str) -> String {
        loop {
            let mut line = String::new();
            assert_ne!(self.lines.read_line(&mut line).unwrap(), 0, "the stream ended before {beginning}");
            if line.starts_with(beginning) {
                return line;
            }
        }
    }

    /// The next changed parts by ID.
    fn parts(&mut self) -> serde_json::Value {
        self.line("event: parts");
        serde_json::from_str(self.line("data: ").trim_start_matches("data: ")).unwrap()
    }
}

#[actix_web::test]
async fn the_first_event_has_every_part_and_a_pause_is_told_at_once() {
    let site = TestServer::open().await;
    let events = Events::open(&site, "");
    let (events, first) = tokio::task::spawn_blocking(move || {
        let mut events = events;
        assert!(events.line("HTTP/1.1").contains("200"));
        let first = events.parts();
        (events, first)
    })
    .await
    .unwrap();
    for id in ["state", "notices", "states", "failures", "rate", "chart", "process", "title"] {
        assert!(first[id].is_string(), "{id}");
    }
    assert!(first["state"].as_str().unwrap().contains("Working"));
    site.run_state.send_replace(paused());
    let told = tokio::task::spawn_blocking(move || {
        let mut events = events;
        loop {
            let parts = events.parts();
            if let Some(notices) = parts["notices"].as_str() {
                return (notices.to_owned(), parts);
            }
        }
    });
    let (notices, parts) = told.await.unwrap();
    assert!(notices.contains("Paused") && notices.contains("kim") && notices.contains("maintenance"));
    assert!(parts["state"].as_str().unwrap().contains("Paused"));
    assert!(parts["failures"].is_null(), "what did not change is not sent again");
    site.run_state.send_replace(RunState::working());
    site.close().await;
}

#[actix_web::test]
async fn buttons_are_for_admins_and_no_event_holds_the_token_of_a_form() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;
    let csrf = site.send("GET", "/", &[("Cookie", &cookie)], "").await.csrf();
    let mut admin = Events::open(&site, &format!("Cookie: {cookie}\r\n"));
    let mut reader = Events::open(&site, "");
    let (admin, reader) =
        tokio::task::spawn_blocking(move || (admin.parts().to_string(), reader.parts().to_string()))
            .await
            .unwrap();
    assert!(admin.contains("pause") && admin.contains(">Retry all (2)<"));
    assert!(!reader.contains("<button"));
    assert!(!admin.contains(&csrf));
    site.close().await;
}

/// Opens a stream with this header, and waits for its first data.
async fn watching(site: &TestServer, header: &str) -> Events {
    let mut events = Events::open(site, &format!("{header}\r\n"));
    let first = move || {
        events.parts();
        events
    };
    tokio::task::spawn_blocking(first).await.unwrap()
}

/// Pauses the instance, and requires that the streams end without showing that.
async fn assert_ended(site: &TestServer, streams: Vec<Events>) {
    site.run_state.send_replace(paused());
    let read = move || {
        for events in streams {
            // The last chunk of a response has the length 0.
            let lines: Vec<_> =
                events.lines.lines().map(Result::unwrap).take_while(|line| line != "0").collect();
            let rest = lines.join("\n");
            assert!(rest.contains("event: logout") && !rest.contains("maintenance"), "{rest}");
        }
    };
    tokio::task::spawn_blocking(read).await.unwrap();
}

#[actix_web::test]
async fn logout_ends_the_stream() {
    let site = TestServer::open_with(tokens(true, true), None).await;
    let cookie = site.login(READER).await;
    let csrf = site.send("GET", "/", &[("Cookie", &cookie)], "").await.csrf();
    let events = watching(&site, &format!("Cookie: {cookie}")).await;

    site.form("/logout", &[("Cookie", &cookie)], &format!("csrf={csrf}")).await;

    assert_ended(&site, vec![events]).await;
    site.close().await;
}

#[actix_web::test]
async fn replaced_token_ends_its_streams() {
    let token = Arc::new(Mutex::new(READER));
    let current = Arc::clone(&token);
    let read: TokenSource = Arc::new(move || Ok((*current.lock().unwrap()).into()));
    let site =
        TestServer::open_with(AccessSettings { read: Some(read), ..AccessSettings::default() }, None).await;
    let browser = watching(&site, &format!("Cookie: {}", site.login(READER).await)).await;
    let script = watching(&site, &format!("Authorization: Bearer {READER}")).await;

    *token.lock().unwrap() = "another-token-of-the-test";

    assert_ended(&site, vec![browser, script]).await;
    site.close().await;
}

#[actix_web::test]
async fn every_page_is_told_what_it_shows_and_no_more() {
    let site = TestServer::open().await;
    for (page, ids, words) in [
        ("/hosts?cause=helper", ["list", "notices", "state"].as_slice(), "<b>2</b> servers"),
        (
            "/hosts/web-3.example.net",
            &["details", "history", "notices", "now", "state"],
            "<b>Failed</b> for 1 min",
        ),
        ("/hosts/nobody", &["notices", "now", "state"], "This server is no longer known."),
    ] {
        let mut events = Events::of(&site, page, "");
        let parts = tokio::task::spawn_blocking(move || events.parts()).await.unwrap();
        assert_eq!(parts.as_object().unwrap().keys().collect::<Vec<_>>(), ids, "{page}");
        assert!(parts.to_string().contains(words), "{page}: {parts}");
        let first = site.get(page).await.body;
        assert!(first.contains(words) || page.ends_with("nobody"), "{page}: {first}");
    }
    assert_eq!(site.get("/events/hosts?state=none").await.status, 400);
    site.close().await;
}

#[actix_web::test]
async fn every_page_updates_itself() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;
    let headers = [("Cookie", cookie.as_str())];

    // Each page with the parts that it has besides the header.
    let mut pages = Vec::new();
    for (path, own) in [
        ("/", ["failures", "states", "chart", "pause", "resume", "discover"].as_slice()),
        ("/hosts", &["list"]),
        ("/hosts?cause=helper", &["list", "retry"]),
        ("/outdated?group=gone", &["outdated"]),
        ("/hosts?sort=-seen&q=web*", &["list"]),
        ("/hosts/web-3.example.net", &["now", "retry", "reprovision", "details", "history"]),
        ("/outdated", &["outdated"]),
        ("/invitations", &["invitations"]),
        ("/removed", &["removed"]),
        ("/runbook", &[]),
        ("/hosts/nobody", &[]),
        ("/hosts?state=none", &[]),
    ] {
        pages.push((path, own, site.send("GET", path, &headers, "").await));
    }
    let csrf = pages[0].2.csrf();
    pages.push((
        "/change",
        &[],
        site.form("/change", &headers, &format!("csrf={csrf}&reprovision=web1")).await,
    ));

    let mut streams = Vec::new();
    for (path, own, page) in pages {
        assert!(page.body.contains("data-page=\"live\""), "{path}: {page:?}");
        let named = page.body.split("data-events=\"").nth(1).unwrap().split('"').next().unwrap();
        let source = if named.is_empty() { path } else { named };
        let mut events = Events::of(&site, source, &format!("Cookie: {cookie}\r\n"));
        let (first, events) = tokio::task::spawn_blocking(move || (events.parts(), events)).await.unwrap();

        for id in own.iter().chain(&["state", "notices"]) {
            assert!(first[*id].is_string(), "{path}: {id} is not sent: {first}");
            assert!(page.body.contains(&format!(" id=\"{id}\"")), "{path} has no place for {id}");
        }
        streams.push(events);
    }

    site.run_state.send_replace(paused());
    let told = tokio::task::spawn_blocking(move || {
        for events in &mut streams {
            let is_paused = |parts: &serde_json::Value| parts["notices"].to_string().contains("maintenance");
            assert!((0..10).any(|_| is_paused(&events.parts())));
        }
    });
    told.await.unwrap();
    site.close().await;
}

#[actix_web::test]
async fn no_more_than_so_many_look_and_whoever_leaves_makes_room() {
    let site = TestServer::open().await;
    let address = site.address;
    let mut open: Vec<_> = (0..MAX_VIEWERS).map(|_| Events::open(&site, "")).collect();
    let open = tokio::task::spawn_blocking(move || {
        for events in &mut open {
            assert!(events.line("HTTP/1.1").contains("200"));
        }
        open
    })
    .await
    .unwrap();
    let refused = site.get("/events/").await;
    assert_eq!((refused.status, refused.header("retry-after")), (503, Some("30")));
    assert_eq!(site.get("/").await.status, 200, "pages are served all the same");
    drop(open);
    let again = tokio::task::spawn_blocking(move || {
        let began = std::time::Instant::now();
        while began.elapsed() < SOON {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(SOON)).unwrap();
            stream.write_all(format!("GET /events/ HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes()).unwrap();
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line).unwrap();
            if line.contains("200") {
                return true;
            }
        }
        false
    });
    assert!(again.await.unwrap(), "the places of those who left are free again");
    site.close().await;
}

#[actix_web::test]
async fn an_overview_that_is_not_told_is_said_to_be_old() {
    let site = TestServer::open().await;
    assert!(!site.get("/").await.body.contains("Stale data"));
    *site.desk.is_silent.lock().unwrap() = true;
    let mut events = Events::open(&site, "");
    let told = tokio::task::spawn_blocking(move || {
        loop {
            let parts = events.parts();
            if parts["notices"].as_str().is_some_and(|notices| notices.contains("Stale data")) {
                return;
            }
        }
    });
    told.await.unwrap();
    assert!(site.get("/").await.body.contains("web-3.example.net"), "the last answer is still shown");
    site.close().await;
}
