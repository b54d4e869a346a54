//! Stands in for `http.rs` in a build without the feature `http`.

use std::path::Path;

use bytes::Bytes;
use url::Url;

use crate::{HttpLimits, HttpResponse, Method, RequestError, SetupError};

/// It can't be created.
pub enum HttpClient {}

impl HttpClient {
    pub fn new(_: &Url, _: Option<&Path>, _: HttpLimits) -> Result<Self, SetupError> {
        Err(SetupError::Client(
            "this program was built for the demo, without HTTP; use `make build`".to_owned(),
        ))
    }

    pub fn send(
        &self,
        _: Method,
        _: &Url,
        _: &[(&'static str, &str)],
        _: Option<Bytes>,
    ) -> std::future::Ready<Result<HttpResponse, RequestError>> {
        match *self {}
    }
}
