//! Connects `object_store` to S3 through kv's own dialer, so that the binary has one HTTP and one TLS library.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Uri, header};
use http_body_util::BodyExt;
use kv_net::{Address, Dialer, Target, tls};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a whole request. It moves a part of 8 MiB at 70 kB per second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Few retries, so that a command reports an unreachable store within seconds. The archiver then tries again itself.
const RETRIES: usize = 3;

/// Configures a client for `bucket` from the `AWS_` variables.
pub(super) fn open(bucket: &str) -> object_store::Result<AmazonS3> {
    let dialer = Dialer::new(tls::Options {
        trusted_ca: std::env::var("AWS_CA_BUNDLE").unwrap_or_default(),
        ..tls::Options::default()
    });
    AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_http_connector(Http(dialer.connecting_within(CONNECT_TIMEOUT)))
        .with_retry(RetryConfig {
            max_retries: RETRIES,
            ..RetryConfig::default()
        })
        // Some services reject bulk deletions, or their checksum header.
        .with_disable_bulk_delete(true)
        .build()
}

#[derive(Clone, Debug)]
struct Http(Dialer);

impl Http {
    /// Sends a request on a new connection, and reads the whole response.
    async fn send(&self, mut request: HttpRequest) -> io::Result<HttpResponse> {
        let uri = request.uri().clone();
        let is_secure = uri.scheme_str() != Some("http");
        let usual_port = if is_secure { 443 } else { 80 };
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(usual_port);
        let address = format!("{host}:{port}");

        // The signature covers the header, and omits the usual port.
        let signed = if port == usual_port { host } else { &address };
        request
            .headers_mut()
            .insert(header::HOST, signed.parse().map_err(io::Error::other)?);
        *request.uri_mut() = uri
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();

        let address = Address::Tcp(address);
        let response = self.0.send(&Target { address, is_secure }, request).await?;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?;
        Ok(HttpResponse::from_parts(head, body.to_bytes().into()))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for Http {
    fn call<'a, 'call>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
    where
        'a: 'call,
    {
        Box::pin(async move {
            let sent = tokio::time::timeout(REQUEST_TIMEOUT, self.send(request)).await;
            let sent = sent.map_err(|late| HttpError::new(HttpErrorKind::Timeout, late))?;
            // This kind is retried. Any request may be repeated, because a name always gets the same bytes.
            sent.map_err(|error| HttpError::new(HttpErrorKind::Request, error))
        })
    }
}
