//! An HTTP client for requests that carry secrets, used for Vault and for inventory lookups.
//!
//! It follows no redirects and uses no proxy, so a token only reaches the configured server. Each response has a
//! size limit and a timeout.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_common::file::{SMALL_FILE, read_any_text};
use quartermaster_common::text::causes;
use reqwest::header::{HeaderValue, LINK};
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, Response};
use tokio::time::{Instant, sleep_until};
use url::Url;
use zeroize::{Zeroize as _, Zeroizing};

use crate::rate_limit::RateLimit;
use crate::trust::tls_config_trusting;
use crate::{HttpLimits, HttpResponse, Method, RequestError, SetupError};

/// Initial buffer size if the response has no content length.
const DEFAULT_BODY_CAPACITY: usize = 64 * 1024;

pub struct HttpClient {
    client: Client,
    max_body: usize,
    timeout: Duration,
    pub(crate) rate_limit: RateLimit,
}

impl HttpClient {
    /// A client for the server at `url`. `ca` is a PEM file with the trusted authorities, or with the
    /// server's own certificate. Without it, the authorities of the system count.
    pub fn new(url: &Url, ca: Option<&Path>, limits: HttpLimits) -> Result<Self, SetupError> {
        // Fails if another part of the process has already installed a provider.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        // A redirect would send the token to another server, and a proxy would learn the names of secrets.
        let mut builder = Client::builder()
            .user_agent(quartermaster_common::USER_AGENT)
            .redirect(Policy::none())
            .referer(false)
            .no_proxy()
            .timeout(limits.timeout);
        if let Some(path) = ca {
            let name = || path.display().to_string();
            let pem = read_any_text(path, SMALL_FILE)
                .map_err(|source| SetupError::File { path: name(), source })?;
            let tls = tls_config_trusting(&pem).ok_or_else(|| SetupError::Certificates { path: name() })?;
            builder = builder.tls_backend_preconfigured(tls);
        } else if url.scheme() == "http" {
            // Plain HTTP needs no authorities, so don't load those of the system, which may have none.
            builder = builder.tls_certs_only([]);
        }
        let client = builder.build().map_err(|error| SetupError::Client(causes(&error)))?;
        Ok(Self {
            client,
            max_body: limits.max_body,
            timeout: limits.timeout,
            rate_limit: RateLimit::default(),
        })
    }

    /// Whether requests are delayed, because the server has asked for fewer of them.
    pub fn is_paused(&self) -> bool {
        self.rate_limit.paused_until().is_some()
    }

    /// `body` is sent as JSON.
    pub async fn send(
        &self,
        method: Method,
        url: &Url,
        headers: &[(&'static str, &str)],
        body: Option<Bytes>,
    ) -> Result<HttpResponse, RequestError> {
        let response = self.request(method, url, headers, body).await?;
        Ok((response.status().as_u16(), self.read_body(response).await?))
    }

    /// Gets one page of a list. Also returns the address of the next page, if a `Link` header has one.
    pub async fn get_page(
        &self,
        url: &Url,
        headers: &[(&'static str, &str)],
    ) -> Result<(HttpResponse, Option<String>), RequestError> {
        let response = self.request(Method::Get, url, headers, None).await?;
        let next = response.headers().get_all(LINK).iter().find_map(next_link);
        Ok(((response.status().as_u16(), self.read_body(response).await?), next))
    }

    /// Repeats a request that the server's rate limit refuses, unless that would have to begin after the
    /// timeout.
    async fn request(
        &self,
        method: Method,
        url: &Url,
        headers: &[(&'static str, &str)],
        body: Option<Bytes>,
    ) -> Result<Response, RequestError> {
        let deadline = Instant::now() + self.timeout;
        let mut repetitions = 0;

        loop {
            self.wait_for_rate_limit(deadline).await?;
            let response = self
                .build_request(method, url, headers, body.clone())?
                .send()
                .await
                .map_err(request_error)?;

            match self.rate_limit.retry_at(response.status(), response.headers(), repetitions) {
                Some(at) if at <= deadline => sleep_until(at).await,
                _ => return Ok(response),
            }
            repetitions += 1;
        }
    }

    async fn wait_for_rate_limit(&self, deadline: Instant) -> Result<(), RequestError> {
        while let Some(until) = self.rate_limit.paused_until() {
            if until > deadline {
                return Err(RequestError(
                    "the service is rate-limiting requests, and its `Retry-After` delay is \
                    longer than the request timeout allows"
                        .to_owned(),
                ));
            }
            sleep_until(until).await;
        }
        Ok(())
    }

    fn build_request(
        &self,
        method: Method,
        url: &Url,
        headers: &[(&'static str, &str)],
        body: Option<Bytes>,
    ) -> Result<RequestBuilder, RequestError> {
        let method = match method {
            Method::Get => reqwest::Method::GET,
            Method::Post => reqwest::Method::POST,
            Method::Delete => reqwest::Method::DELETE,
        };
        let mut request = self.client.request(method, url.clone());
        for (name, value) in headers {
            let mut value = HeaderValue::from_str(value).map_err(|_| {
                RequestError("the token contains characters that are not valid in an HTTP header".to_owned())
            })?;
            value.set_sensitive(true);
            request = request.header(*name, value);
        }
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body);
        }
        Ok(request)
    }

    /// Reads the whole body into a buffer that is wiped when dropped. The library's own buffers are wiped
    /// where possible.
    async fn read_body(&self, mut response: Response) -> Result<Zeroizing<Vec<u8>>, RequestError> {
        // Reserve the room at once, because a buffer that grows leaves an unwiped copy.
        let capacity = response
            .content_length()
            .and_then(|length| usize::try_from(length).ok())
            .unwrap_or(DEFAULT_BODY_CAPACITY);
        let mut body = Zeroizing::new(Vec::with_capacity(capacity.min(self.max_body)));
        while let Some(chunk) = response.chunk().await.map_err(request_error)? {
            if body.len() + chunk.len() > self.max_body {
                return Err(RequestError(format!(
                    "the response is too large: more than {} bytes",
                    self.max_body
                )));
            }
            body.extend_from_slice(&chunk);
            if let Ok(mut chunk) = chunk.try_into_mut() {
                chunk.as_mut().zeroize();
            }
        }
        Ok(body)
    }
}

/// The address with `rel="next"` (RFC 8288).
fn next_link(header: &HeaderValue) -> Option<String> {
    let is_next = |parameter: &str| {
        let relations = parameter.trim().strip_prefix("rel=").unwrap_or_default();
        relations.split(['"', ' ']).any(|relation| relation.eq_ignore_ascii_case("next"))
    };

    let mut links = header.to_str().ok()?.split('<').filter_map(|link| link.split_once('>'));
    let (address, _) = links.find(|(_, parameters)| parameters.split([';', ',']).any(is_next))?;
    Some(address.to_owned())
}

fn request_error(error: reqwest::Error) -> RequestError {
    // The URL may contain the name of a secret.
    RequestError(causes(&error.without_url()))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;
    use std::time::Instant;

    use super::*;

    /// A server that answers so, in turn. Its thread returns when each request came.
    fn server(heads: &'static [&'static str]) -> (Url, std::thread::JoinHandle<Vec<Instant>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();

        let answer = move |head| {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty);
            let came = Instant::now();
            write!(stream, "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
            came
        };
        (url, std::thread::spawn(|| heads.iter().map(answer).collect()))
    }

    fn client(url: &Url) -> HttpClient {
        HttpClient::new(url, None, HttpLimits { timeout: Duration::from_secs(30), max_body: 100 }).unwrap()
    }

    #[tokio::test]
    async fn limited_request_is_repeated_after_the_named_delay() {
        let (url, server) = server(&["429 Slow down\r\nretry-after: 1", "200 OK"]);

        let (status, _) = client(&url).send(Method::Get, &url, &[], None).await.unwrap();

        assert_eq!(status, 200);
        let came = server.join().unwrap();
        assert!(came[1] - came[0] >= Duration::from_secs(1));
    }

    #[tokio::test]
    async fn long_delay_holds_later_requests() {
        let (url, _server) = server(&["429 Slow down\r\nretry-after: 120", "200 OK"]);
        let client = client(&url);

        assert_eq!(client.send(Method::Get, &url, &[], None).await.unwrap().0, 429);
        assert!(client.send(Method::Get, &url, &[], None).await.is_err());
    }
}
