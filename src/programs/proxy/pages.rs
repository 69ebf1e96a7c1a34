//! Plain HTTP: health and metrics of the cluster and of the proxy.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode};
use kv_api::error::ApiError;
use kv_client::{Client, Config, Keys};
use kv_metrics as metrics;
use kv_net::RequestBody;
use kv_net::rpc::body::answer;
use kv_runtime::resource_usage;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Semaphore;

use super::body::Body;
use super::browsers::BrowserFilter;

/// Timeout for the read in a health check.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for creating the watch in the proxy's own health check.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for fetching a member's metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

/// The paths of the status pages that the proxy forwards to a member instead of answering them itself.
const MEMBER_PAGES: [&str; 3] = ["/version", "/livez", "/readyz"];

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const EXPOSITION: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4");

pub(crate) struct Pages {
    pub(crate) client: Client,
    /// Limits how many HTTP requests are forwarded to members at the same time.
    pub(crate) permits: Arc<Semaphore>,
    /// Whether JSON gateway calls are forwarded. False with `--namespace`, because they would bypass the prefix.
    pub(crate) has_gateway: bool,
    pub(crate) browsers: BrowserFilter,
    /// Configuration for connecting to this proxy like a client, used by `/proxy/health`.
    pub(crate) itself: Option<Config>,
    /// The endpoint that has last served `/metrics`.
    pub(crate) scraped: Mutex<String>,
}

impl Pages {
    pub(crate) async fn answer(&self, request: Request<RequestBody>) -> Response<Body> {
        let path = request.uri().path();
        let is_call = self.has_gateway && path.starts_with("/v3/");
        let mut pages = MEMBER_PAGES.into_iter();
        if is_call || pages.any(|page| is_below(path, page)) {
            return self.forward(request).await;
        }
        self.show(&request.into_parts().0).await
    }

    /// Serves only the health and metrics pages, and never forwards the request itself.
    pub(crate) async fn show(&self, head: &Parts) -> Response<Body> {
        if head.method != http::Method::GET {
            return answer(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
        }

        match head.uri.path() {
            "/metrics" => self.metrics().await,
            "/proxy/metrics" => {
                self.measure();
                answer(StatusCode::OK, EXPOSITION, metrics::proxy_text())
            }
            "/health" => health(check(&self.client).await.map(drop)),
            "/proxy/health" => health(self.check_itself().await),
            _ => answer(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
        }
    }

    /// Forwards the request to a member. Each request uses its own connection.
    async fn forward(&self, request: Request<RequestBody>) -> Response<Body> {
        if let Some(reason) = self.browsers.refusal(request.headers()) {
            return answer(StatusCode::FORBIDDEN, TEXT, reason);
        }

        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return answer(
                status,
                TEXT,
                "too many requests in progress; try again later\n",
            );
        };
        match self.client.forward(request).await {
            Ok(answer) => answer.map(|body| Body::forwarded(body).holding(permit)),
            Err(error) => answer(StatusCode::BAD_GATEWAY, TEXT, format!("{error}\n")),
        }
    }

    fn measure(&self) {
        resource_usage::measure();

        // A sync may have removed endpoints.
        metrics::PROXY_REACHABLE.reset();
        for (endpoint, is_reachable) in self.client.reachability() {
            let gauge = metrics::PROXY_REACHABLE.with_label_values(&[&endpoint]);
            gauge.set(is_reachable.into());
        }
    }

    /// Returns the metrics of the same member as long as it responds. Counters of different members give wrong rates.
    async fn metrics(&self) -> Response<Body> {
        let scraped = self.scraped.lock().clone();
        let mut members = self.client.servers();
        // A scraper may give up before a silent member times out, and would then never get another one.
        if self
            .client
            .reachability()
            .contains(&(scraped.clone(), true))
        {
            members.sort_by_key(|member| member.text != scraped);
        }

        for member in members {
            if let Ok(found) = member.http_get("/metrics", SCRAPE_TIMEOUT).await {
                *self.scraped.lock() = member.text;
                return answer(StatusCode::OK, EXPOSITION, found.text() + "\n");
            }
        }
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        answer(status, TEXT, "Internal server error\n")
    }

    async fn check_itself(&self) -> Result<(), String> {
        let config = self.itself.clone().ok_or("no connection to proxy")?;
        let client = Client::connect(config).await.map_err(health_error)?;
        if !check(&client).await? {
            // The watch would be denied too.
            return Ok(());
        }

        let watch = client.watch();
        let created = watch.create(Keys::one(b"a").watch_from(0));
        match tokio::time::timeout(WATCH_TIMEOUT, created).await {
            Ok(created) => created.map(drop).map_err(health_error),
            Err(_) => Err("WATCH TIMEOUT".into()),
        }
    }
}

fn is_below(path: &str, page: &str) -> bool {
    let rest = path.strip_prefix(page);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Checks the cluster's health by reading a key. A permission error also counts as healthy, and returns false.
async fn check(client: &Client) -> Result<bool, String> {
    let request = Keys::one(b"a").count_at(0);
    let client = client.as_probe().with_timeout(Some(READ_TIMEOUT));
    match client.kv().range(request).await {
        Err(error) if !is_not_allowed(&error) => Err(health_error(error)),
        result => Ok(result.is_ok()),
    }
}

fn is_not_allowed(error: &kv_client::Error) -> bool {
    let refusals = [ApiError::PermissionDenied, ApiError::UserEmpty];
    refusals.into_iter().any(|refusal| error.is(refusal))
}

fn health_error(error: kv_client::Error) -> String {
    format!("GET ERROR:{error}")
}

fn health(checked: Result<(), String>) -> Response<Body> {
    let reason = checked.err().unwrap_or_default();
    let health = if reason.is_empty() { "true" } else { "false" };
    let text = json!({"health": health, "reason": reason}).to_string();
    if reason.is_empty() {
        answer(StatusCode::OK, TEXT, text)
    } else {
        answer(StatusCode::SERVICE_UNAVAILABLE, TEXT, text + "\n")
    }
}
