//! Recognizes the gRPC proxies of kv and etcd. Each call through one may reach another member.

use std::time::Duration;

use kv_api::etcdserverpb::Member;

use crate::Endpoint;

/// A proxy serves its own page without a call to the cluster, so this covers only the connection.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true if a member list names proxies instead of members. No member has the ID 0.
pub fn lists_proxies(members: &[Member]) -> bool {
    members.iter().any(|member| member.id == 0)
}

impl Endpoint {
    /// Returns true if the server has a page that only proxies have. This needs no login, and also finds a proxy that
    /// passes the real member list through.
    pub async fn is_proxy(&self) -> bool {
        let page = self.http_get("/proxy/metrics", PAGE_TIMEOUT).await;
        page.is_ok_and(|page| page.text().contains("etcd_grpc_proxy_"))
    }
}
