//! A server with authentication, users, and one caller of each kind.

use kv_api::authpb::permission::Type;
use kv_api::etcdserverpb::*;
use kv_net::Dialer;
use kv_net::rpc::Method;
use prost::Message;
use tonic::Status;
use tonic::transport::Channel;

use crate::harness::rpc::{allow, call, login, put, secure_channel};
use crate::harness::tls::{Authority, files};
use crate::harness::{Server, TempDir, free_port};

pub const PASSWORD: &str = "secret";

/// A permission: its type, key and `range_end`.
pub type Grant = (Type, &'static str, &'static str);

/// The users and their permissions. Each user except `roleless` has a role of the same name.
pub const USERS: [(&str, Option<Grant>); 8] = [
    ("former", Some((Type::Readwrite, "app/", "app0"))),
    ("roleless", None),
    ("reader", Some((Type::Read, "app/", "app0"))),
    ("writer", Some((Type::Write, "app/", "app0"))),
    ("owner", Some((Type::Readwrite, "app/", "app0"))),
    ("single", Some((Type::Readwrite, "app/a", ""))),
    ("tail", Some((Type::Readwrite, "m", "\0"))),
    ("root", None),
];

/// The initial keys and the leases they are attached to.
const KEYS: [(&str, i64); 5] = [
    ("app/a", 0),
    ("app/held", 7),
    ("app0", 0),
    ("m/x", 0),
    ("z/held", 8),
];

/// A client that authenticates with a token, with a certificate, or not at all.
pub struct Caller {
    pub name: &'static str,
    pub channel: Channel,
    pub token: Option<String>,
}

impl Caller {
    pub async fn call(&self, method: Method, message: Vec<u8>) -> Result<Vec<u8>, Status> {
        call(&self.channel, method, self.token.as_deref(), message).await
    }
}

pub struct World {
    _dir: TempDir,
    pub server: Server,
    pub channel: Channel,
    pub callers: Vec<Caller>,
}

impl World {
    /// Starts a server with users, keys and leases, and enables authentication. Callers with a certificate use TLS.
    pub async fn new() -> World {
        let dir = TempDir::new("auth");
        let authority = Authority::new("ours");
        let own = files(dir.path(), "server", &authority, &authority);
        let mut server = Server::prepare(dir.path(), &["--bcrypt-cost=4"]);
        let secure = format!("https://127.0.0.1:{}", free_port());
        for flag in [
            format!("--listen-client-urls={},{secure}", server.client_url()),
            format!("--cert-file={}", own.cert),
            format!("--key-file={}", own.key),
            format!("--trusted-ca-file={}", own.trusted_ca),
            "--client-cert-auth".into(),
        ] {
            server.add_flag(flag);
        }
        server.restart();
        let channel = server.channel();
        let plain = |name, token: Option<&str>| Caller {
            name,
            channel: channel.clone(),
            token: token.map(str::to_string),
        };
        let mut world = World {
            callers: vec![
                plain("nobody", None),
                plain("forged", Some("abcdefghijklmnop.1")),
            ],
            _dir: dir,
            server,
            channel,
        };
        for (name, grant) in USERS {
            world.add_user(name, grant).await;
        }
        for id in [7, 8] {
            let grant = LeaseGrantRequest { id, ttl: 6000 };
            world.ask(Method::LeaseGrant, grant).await;
        }
        world.put_back().await;
        world.ask(Method::AuthEnable, AuthEnableRequest {}).await;
        for (name, _) in USERS {
            let token = Some(world.login(name).await);
            let channel = world.channel.clone();
            let caller = Caller {
                name,
                channel,
                token,
            };
            world.callers.push(caller);
        }
        for (name, common_name) in [("certificate", "owner"), ("stranger", "nosuch")] {
            let files = files(world._dir.path(), common_name, &authority, &authority);
            world.callers.push(Caller {
                name,
                channel: secure_channel(&secure, Dialer::new(files)),
                token: None,
            });
        }
        world.change_password("former").await;
        world
    }

    /// Writes all initial keys again.
    pub async fn put_back(&self) {
        for (key, lease) in KEYS {
            self.ask(Method::Put, put(key, lease, false)).await;
        }
    }

    async fn add_user(&self, name: &str, grant: Option<Grant>) {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        self.ask(Method::UserAdd, user).await;
        if name == "roleless" {
            return;
        }
        self.ask(Method::RoleAdd, AuthRoleAddRequest { name: name.into() })
            .await;
        if let Some((kind, key, end)) = grant {
            self.ask(Method::RoleGrantPermission, allow(name, kind, key, end))
                .await;
        }
        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        };
        self.ask(Method::UserGrantRole, grant).await;
    }

    pub async fn change_password(&self, name: &str) {
        let password = AuthUserChangePasswordRequest {
            name: name.into(),
            password: "new".into(),
            ..Default::default()
        };
        self.ask(Method::UserChangePassword, password).await;
    }

    pub async fn login(&self, name: &str) -> String {
        let answer = self.ask(Method::Authenticate, login(name, PASSWORD)).await;
        AuthenticateResponse::decode(&answer[..])
            .expect("a response")
            .token
    }

    pub fn caller(&self, name: &str) -> Option<&Caller> {
        self.callers.iter().find(|caller| caller.name == name)
    }

    pub fn token(&self, name: &str) -> Option<&str> {
        self.caller(name)?.token.as_deref()
    }

    /// Calls a method that must succeed: as root, or anonymously before root has logged in.
    pub async fn ask(&self, method: Method, request: impl Message) -> Vec<u8> {
        let answer = call(
            &self.channel,
            method,
            self.token("root"),
            request.encode_to_vec(),
        );
        answer
            .await
            .unwrap_or_else(|status| panic!("{}: {status}", method.path()))
    }
}
