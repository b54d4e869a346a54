//! Tests that slow clients don't block others.

use std::io::{Read, Write};
use std::net::TcpStream;

use quartermaster_common::http::MAX_REQUESTS;

use super::support::*;
use super::tls;

/// Opens more connections than the listener allows, and sends an incomplete request on each.
fn crowd(site: &TestServer, begun: &str) -> Vec<TcpStream> {
    let open = |_| {
        let mut stream = TcpStream::connect(site.address).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        // The listener may have closed this connection already.
        let _ = stream.write_all(begun.as_bytes());
        stream
    };
    (0..MAX_REQUESTS + 50).map(open).collect()
}

/// True if the server has closed the connection, with or without a response.
async fn is_closed(mut stream: TcpStream) -> bool {
    let read = tokio::task::spawn_blocking(move || stream.read_to_end(&mut Vec::new()));
    let timed_out = [std::io::ErrorKind::WouldBlock, std::io::ErrorKind::TimedOut];
    read.await.unwrap().map_or_else(|error| !timed_out.contains(&error.kind()), |_| true)
}

#[actix_web::test]
async fn monitors_are_answered_while_more_slow_requests_are_open_than_there_is_room_for() {
    let site = TestServer::open_for_admins().await;
    let body = "POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\
                Content-Type: application/x-www-form-urlencoded\r\n\r\nwho=k";
    for begun in ["", "GET /metrics HTTP/1.1\r\nHost: local", body] {
        let mut slow = crowd(&site, begun);
        for path in ["/healthz", "/readyz", "/metrics", "/"] {
            assert_eq!(site.get(path).await.status, 200, "{path} beside {begun:?}");
        }
        assert!(is_closed(slow.swap_remove(0)).await, "the oldest gave way: {begun:?}");
    }
    site.close().await;
}

#[actix_web::test]
async fn tls_handshakes_that_never_end_keep_nobody_waiting() {
    let (site, certificate) = tls::open_with_tls().await;
    let mut slow = crowd(&site, "");
    let health = tls::ask(&site, certificate, "GET /healthz", "\r\n").await;
    assert!(health.starts_with("HTTP/1.1 200"), "{health}");
    assert!(is_closed(slow.swap_remove(0)).await, "the oldest gave way");
    site.close().await;
}
