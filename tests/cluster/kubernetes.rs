//! Replays how kubeadm and Kamaji use etcd, with their flags, names and certificates.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kv_api::authpb::UserAddOptions;
use kv_api::authpb::permission::Type;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGetRequest, AuthStatusRequest,
    AuthUserAddRequest, AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest,
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, RangeResponse,
    StatusRequest,
};
use kv_client::{Client, Config};
use kv_net::tls::Options;
use kv_net::{Dialer, Url};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

use crate::harness::process::Process;
use crate::harness::rpc::{allow, put, range};
use crate::harness::tls::{Authority, files, named};
use crate::harness::{Server, TempDir, binary, eventually, free_port};

/// Timeout for a call. kubeadm itself waits two seconds and then retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a health probe. It is short because probes are retried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The static pod of one node. Each node has its own loopback address.
struct Pod {
    name: String,
    dir: PathBuf,
    ip: String,
    client_port: u16,
    peer_port: u16,
    metrics_port: u16,
    process: Option<Process>,
}

impl Pod {
    /// Creates the certificates that kubeadm keeps in `/etc/kubernetes/pki/etcd`.
    fn prepare(dir: &Path, number: usize, authority: &Authority) -> Pod {
        let name = format!("node-{number}");
        let own = dir.join(&name);
        std::fs::create_dir_all(own.join("pki")).expect("a directory");
        let pod = Pod {
            ip: format!("127.0.0.{}", number + 10),
            client_port: free_port(),
            peer_port: free_port(),
            metrics_port: free_port(),
            dir: own,
            name,
            process: None,
        };
        for kind in ["server", "peer"] {
            let hosts = [&*pod.name, "localhost", &*pod.ip, "127.0.0.1", "::1"];
            let mut params = named(&pod.name, &hosts);
            params.extended_key_usages = vec![ServerAuth, ClientAuth];
            let (cert, key) = (
                pod.pki(&format!("{kind}.crt")),
                pod.pki(&format!("{kind}.key")),
            );
            authority.sign(params, &cert, &key);
        }
        std::fs::write(pod.pki("ca.crt"), &authority.pem).expect("a file");
        pod
    }

    fn pki(&self, file: &str) -> String {
        self.dir.join("pki").join(file).display().to_string()
    }

    fn peer_url(&self) -> String {
        format!("https://{}:{}", self.ip, self.peer_port)
    }

    fn client_url(&self) -> String {
        format!("https://{}:{}", self.ip, self.client_port)
    }

    /// Starts the member with the flags that kubeadm writes, in the same order.
    fn start(&mut self, cluster: &str, is_new: bool) {
        let Pod { ip, name, .. } = &*self;
        let (client, peer) = (self.client_url(), self.peer_url());
        let mut flags = vec![
            format!("--advertise-client-urls={client}"),
            format!("--cert-file={}", self.pki("server.crt")),
            "--client-cert-auth=true".into(),
            format!("--data-dir={}", self.dir.join("data").display()),
            "--feature-gates=InitialCorruptCheck=true".into(),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={cluster}"),
            format!("--key-file={}", self.pki("server.key")),
            format!(
                "--listen-client-urls=https://127.0.0.1:{0},https://{ip}:{0}",
                self.client_port
            ),
            format!(
                "--listen-metrics-urls=http://127.0.0.1:{}",
                self.metrics_port
            ),
            format!("--listen-peer-urls={peer}"),
            format!("--name={name}"),
            format!("--peer-cert-file={}", self.pki("peer.crt")),
            "--peer-client-cert-auth=true".into(),
            format!("--peer-key-file={}", self.pki("peer.key")),
            format!("--peer-trusted-ca-file={}", self.pki("ca.crt")),
            "--snapshot-count=10000".into(),
            format!("--trusted-ca-file={}", self.pki("ca.crt")),
            "--watch-progress-notify-interval=5s".into(),
        ];
        if !is_new {
            flags.push("--initial-cluster-state=existing".into());
        }
        let link = self.dir.join("etcd");
        std::os::unix::fs::symlink(binary(), &link).expect("a link");
        let log = self.dir.join("log");
        self.process = Some(Process::spawn(Command::new(link).args(flags), log));
    }

    /// Probes as the kubelet does, over plain HTTP on localhost. Returns the status code.
    async fn probe(&self, path: &str) -> Option<u16> {
        let url = format!("http://127.0.0.1:{}", self.metrics_port);
        let target = Url::parse(&url).expect("an address").target();
        let page = Dialer::default().get(&target, path, PROBE_TIMEOUT).await;
        Some(page.ok()?.status.as_u16())
    }

    async fn wait_ready(&self) {
        for path in ["/readyz", "/livez"] {
            let log = self.dir.join("log");
            eventually(&format!("{path}, see {}", log.display()), async || {
                (self.probe(path).await? == 200).then_some(())
            })
            .await;
        }
    }
}

async fn client(urls: &[String], files: &Options) -> Client {
    let mut config = Config::new(urls);
    config.dialer = Dialer::new(files.clone());
    config.request_timeout = Some(CALL_TIMEOUT);
    Client::connect(config).await.expect("a client")
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn kubeadm_init_join_and_reset_work() {
    let dir = TempDir::new("kubeadm");
    let authority = Authority::new("etcd-ca");
    let checker = files(
        dir.path(),
        "kube-etcd-healthcheck-client",
        &authority,
        &authority,
    );
    let mut pods = vec![Pod::prepare(dir.path(), 0, &authority)];
    let first = format!("node-0={}", pods[0].peer_url());
    pods[0].start(&first, true);
    pods[0].wait_ready().await;

    for number in 1..3 {
        let mut pod = Pod::prepare(dir.path(), number, &authority);
        let urls: Vec<String> = pods.iter().map(Pod::client_url).collect();
        let client = client(&urls, &checker).await;
        let added = eventually("a learner", async || {
            let learner = MemberAddRequest {
                peer_urls: vec![pod.peer_url()],
                is_learner: true,
            };
            match client.cluster().add(learner).await {
                Ok(added) => Some(added),
                // Retry: adding a member is rejected until the members have been connected for a while.
                Err(error) => {
                    assert!(!error.is(ApiError::TooManyLearners), "{error:?}");
                    None
                }
            }
        })
        .await;
        let id = added.member.expect("a member").id;
        // A member that has not started yet has no name in the list.
        let cluster = added.members.iter().map(|member| {
            let name = if member.id == id {
                &pod.name
            } else {
                &member.name
            };
            format!("{name}={}", member.peer_urls[0])
        });
        let cluster = cluster.collect::<Vec<_>>().join(",");
        pod.start(&cluster, false);
        eventually("a promotion", async || {
            let promoted = client.cluster().promote(MemberPromoteRequest { id }).await;
            match promoted {
                Ok(_) => Some(()),
                Err(error) => error.is(ApiError::MemberNotLearner).then_some(()),
            }
        })
        .await;
        pod.wait_ready().await;
        pods.push(pod);
    }

    let urls: Vec<String> = pods.iter().map(Pod::client_url).collect();
    for url in &urls {
        let client = client(std::slice::from_ref(url), &checker).await;
        let status = eventually("a leader", async || {
            let status = client.maintenance().status(StatusRequest {}).await;
            let status = status.expect("a status");
            (status.leader != 0).then_some(status)
        })
        .await;
        assert!(!status.is_learner, "{status:?}");
        client
            .kv()
            .put(put("/registry/a", 0, false))
            .await
            .expect("a put");
    }
    // kubeadm's pre-flight check for an external etcd.
    let target = Url::parse(&urls[0]).expect("an address").target();
    let page = Dialer::new(checker.clone())
        .get(&target, "/version", CALL_TIMEOUT)
        .await;
    let text = page.expect("a page").text();
    assert!(text.contains(r#""etcdserver":"3."#), "{text}");

    // Remove a member as `kubeadm reset` does.
    let client = client(&urls[..2], &checker).await;
    let list = MemberListRequest { linearizable: true };
    let members = client.cluster().list(list).await.expect("a list").members;
    assert!(
        members.iter().all(|member| !member.is_learner),
        "{members:?}"
    );
    let gone = members.iter().find(|member| member.name == "node-2");
    let id = gone.expect("a member").id;
    // Retry, as kubeadm does: the removal is rejected until the other members have been connected for a while.
    let removed = eventually("a removal", async || {
        let removed = client.cluster().remove(MemberRemoveRequest { id }).await;
        removed.ok()
    });
    assert_eq!(removed.await.members.len(), 2);
    let mut last = pods.pop().expect("a pod");
    let process = last.process.as_mut().expect("it was started");
    eventually("its end", async || process.exited()).await;
    client
        .kv()
        .put(put("/registry/b", 0, false))
        .await
        .expect("a put");
    assert!(TcpStream::connect((&*last.ip, last.peer_port)).is_err());
}

/// One etcd serves the control planes of many clusters. Each authenticates with the common name of its certificate.
#[tokio::test]
async fn kamaji_tenants_are_isolated() {
    let dir = TempDir::new("kamaji");
    let authority = Authority::new("etcd-ca");
    let own = files(dir.path(), "server", &authority, &authority);
    let mut server = Server::prepare(dir.path(), &["--bcrypt-cost=4", "--client-cert-auth"]);
    let url = server.client_url().replace("http", "https");
    for flag in [
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--cert-file={}", own.cert),
        format!("--key-file={}", own.key),
        format!("--trusted-ca-file={}", own.trusted_ca),
    ] {
        server.add_flag(flag);
    }
    server.restart();
    let connect = async |name: &str| {
        let files = files(dir.path(), name, &authority, &authority);
        client(std::slice::from_ref(&url), &files).await
    };
    let admin = connect("root").await;
    let auth = admin.auth();
    let grant = |user: &str, role: &str| AuthUserGrantRoleRequest {
        user: user.into(),
        role: role.into(),
    };
    let user = |name: &str| AuthUserAddRequest {
        name: name.into(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    auth.user_add(user("root")).await.expect("a user");
    auth.user_grant_role(grant("root", "root"))
        .await
        .expect("a role");
    auth.enable(AuthEnableRequest {})
        .await
        .expect("authentication enabled");

    for tenant in ["green", "red"] {
        // Kamaji first checks whether the user and role exist, and relies on the error text.
        let missing = auth
            .user_get(AuthUserGetRequest {
                name: tenant.into(),
            })
            .await;
        assert!(missing.is_err_and(|error| error.is(ApiError::UserNotFound)));
        let missing = auth
            .role_get(AuthRoleGetRequest {
                role: tenant.into(),
            })
            .await;
        assert!(missing.is_err_and(|error| error.is(ApiError::RoleNotFound)));
        auth.user_add(user(tenant)).await.expect("a user");
        auth.role_add(AuthRoleAddRequest {
            name: tenant.into(),
        })
        .await
        .expect("a role");
        // Kamaji sends the two characters `\0`, not a zero byte, so the range ends at a backslash.
        let keys = allow(tenant, Type::Readwrite, &format!("/{tenant}/"), "\\0");
        auth.role_grant_permission(keys)
            .await
            .expect("a permission");
        auth.user_grant_role(grant(tenant, tenant))
            .await
            .expect("a role");
    }
    let (green, red) = (connect("green").await, connect("red").await);
    let unknown_user = connect("stranger").await;
    for client in [&green, &unknown_user] {
        let status = client.auth().status(AuthStatusRequest {}).await;
        assert!(status.expect("needs no permission").enabled);
    }
    green
        .kv()
        .put(put("/green/registry/a", 0, false))
        .await
        .expect("its own");
    red.kv()
        .put(put("/red/registry/a", 0, false))
        .await
        .expect("its own");
    let all = green.kv().range(range("/green/", "/green0")).await;
    assert_eq!(all.expect("its own").count, 1);
    let is_denied = |result: kv_client::Result<RangeResponse>| {
        result.is_err_and(|error| error.is(ApiError::PermissionDenied))
    };
    assert!(is_denied(red.kv().range(range("/green/", "/green0")).await));
    assert!(is_denied(red.kv().range(range("\0", "\0")).await));
    assert!(is_denied(green.kv().range(range("/a", "")).await));
    assert!(is_denied(
        unknown_user.kv().range(range("/green/", "")).await
    ));
    assert!(
        red.kv()
            .put(put("/green/registry/a", 0, false))
            .await
            .is_err()
    );

    // A deleted tenant loses access at once.
    auth.user_delete(AuthUserDeleteRequest {
        name: "green".into(),
    })
    .await
    .expect("a removal");
    assert!(is_denied(
        green.kv().range(range("/green/", "/green0")).await
    ));
}
