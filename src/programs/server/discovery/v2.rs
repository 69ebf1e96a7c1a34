//! v2 discovery: registers at a discovery URL, which is a directory in the v2 API of another cluster.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::Full;
use kv_net::{Dialer, Page};
use serde_json::Value;

use super::{AttemptError, OwnEntry, cluster_of, read_size, unregistered};
use crate::config::source::Directory;

/// Timeout for one request. It is short because failed requests are retried. A watch has a timeout of one minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Registry {
    dialer: Dialer,
    directory: Directory,
}

impl Registry {
    pub(crate) fn new(directory: Directory) -> Registry {
        Registry {
            dialer: Dialer::default(),
            directory,
        }
    }

    async fn send(
        &self,
        method: Method,
        rest: &str,
        body: String,
        timeout: Duration,
    ) -> Result<Page, AttemptError> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{rest}", self.directory.path))
            .header(header::HOST, &self.directory.host)
            .header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/x-www-form-urlencoded"),
            )
            .body(Full::new(Bytes::from(body)));
        let request = request.map_err(|error| AttemptError::permanent(error.to_string()))?;

        let page = self
            .dialer
            .fetch(&self.directory.target, request, timeout)
            .await;
        page.map_err(|error| AttemptError::Transient(error.to_string()))
    }

    async fn get(&self, rest: &str, timeout: Duration) -> Result<(Page, Value), AttemptError> {
        let page = self.send(Method::GET, rest, String::new(), timeout).await?;
        if page.status.is_server_error() {
            return Err(AttemptError::Transient(page.text()));
        }

        let bad = |_| AttemptError::permanent("discovery: bad discovery endpoint");
        let value = serde_json::from_slice(&page.body).map_err(bad)?;
        Ok((page, value))
    }

    async fn size(&self) -> Result<usize, AttemptError> {
        let (page, value) = self.get("/_config/size", REQUEST_TIMEOUT).await?;
        if page.status == StatusCode::NOT_FOUND {
            return Err(AttemptError::permanent("discovery: size key not found"));
        }
        read_size(value["node"]["value"].as_str().unwrap_or_default())
    }

    /// Returns the registered members in registration order, and the store index of the listing.
    async fn members(&self) -> Result<(Vec<(String, String)>, u64), AttemptError> {
        let (page, value) = self.get("", REQUEST_TIMEOUT).await?;
        let index = page.headers.get("x-etcd-index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok());

        let nodes = value["node"]["nodes"].as_array();
        let mut members: Vec<_> = nodes
            .into_iter()
            .flatten()
            .map(|node| {
                let key = node["key"].as_str().unwrap_or_default();
                let name = key.rsplit('/').next().unwrap_or_default().to_string();
                let text = node["value"].as_str().unwrap_or_default().to_string();
                (node["createdIndex"].as_u64().unwrap_or(0), (name, text))
            })
            .collect();

        members.sort();
        let members = members.into_iter().map(|(_, member)| member);
        Ok((members.collect(), index.unwrap_or(0)))
    }

    /// Registers this member if `own` is given, and waits until the cluster is complete.
    pub(crate) async fn join(&self, own: Option<&OwnEntry>) -> Result<String, AttemptError> {
        let size = self.size().await?;
        let (members, _) = self.members().await?;
        if let Some(own) = unregistered(&members, size, own)? {
            let rest = format!("/{}?prevExist=false", own.key());
            let form = format!(
                "value={}",
                own.text
                    .replace('%', "%25")
                    .replace('&', "%26")
                    .replace('+', "%2B")
            );

            let page = self.send(Method::PUT, &rest, form, REQUEST_TIMEOUT).await?;
            match page.status {
                status if status.is_success() => {}
                StatusCode::PRECONDITION_FAILED => {
                    return Err(AttemptError::permanent("discovery: found duplicate id"));
                }
                _ => return Err(AttemptError::Transient(page.text())),
            }
        }

        loop {
            let (members, index) = self.members().await?;
            if let Some(cluster) = cluster_of(&members, size, own)? {
                return Ok(cluster);
            }

            let rest = format!("?wait=true&recursive=true&waitIndex={}", index + 1);
            // Ignore the result of the watch, including a timeout: the next iteration lists the registered members
            // again.
            let _ = self
                .send(Method::GET, &rest, String::new(), 12 * REQUEST_TIMEOUT)
                .await;
        }
    }
}
