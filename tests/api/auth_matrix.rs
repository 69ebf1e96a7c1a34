//! The authorisation matrix: every method of the API with its options, as every kind of caller.
//!
//! Each row lists the permissions that a request needs, according to etcd's documented rules. The expected result is
//! computed from those and the user's grants, independently of the server's code. A method without rows is a compile
//! error.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kv_api::authpb::permission::Type;
use kv_api::etcdserverpb::*;
use kv_api::healthpb::HealthCheckRequest;
use kv_api::kvpb::origins_request::Change;
use kv_api::kvpb::{OriginsRequest, RevisionAtRequest};
use kv_api::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use kv_api::v3lockpb::{LockRequest, UnlockRequest};
use kv_net::rpc::Method;
use prost::Message;
use request_op::Request;

use crate::harness::auth::{Caller, Grant, USERS, World};
use crate::harness::rpc::{allow, create, letter, login, put, range, watch};

/// The test must check at least this many combinations of request and caller.
const MIN_CELLS: usize = 5000;

/// A `key` and a `range_end`, as in requests.
type Span = (&'static str, &'static str);

/// A requirement that the caller must meet.
#[derive(Clone, Copy, Debug)]
enum Need {
    /// The caller is authenticated.
    Authenticated,
    Root,
    Read(Span),
    Write(Span),
    /// The caller is this user, or root.
    IsUser(&'static str),
    /// The caller has this role, or is root.
    HasRole(&'static str),
}

use Need::*;

/// The outcome of a call if the caller is allowed to make it.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Served,
    /// The call fails for a reason other than permissions.
    Refused,
    /// Success would change the state that other rows depend on, so only callers without permission make the call.
    NotAttempted,
    /// The call succeeds. A caller without permission gets an error that does not name the reason, as in etcd.
    ServedOrOpaqueError,
    /// The call is rejected before the caller is authenticated.
    RejectedBeforeAuth,
}

const NOTHING: [Need; 0] = [];

struct Row {
    message: Vec<u8>,
    needs: Vec<Need>,
    outcome: Outcome,
}

fn row(message: impl Message, needs: impl Into<Vec<Need>>) -> Row {
    Row {
        message: message.encode_to_vec(),
        needs: needs.into(),
        outcome: Outcome::Served,
    }
}

impl Row {
    fn with_outcome(self, outcome: Outcome) -> Row {
        Row { outcome, ..self }
    }
}

const SPANS: [Span; 12] = [
    ("app/a", ""),
    ("app/held", ""),
    ("app0", ""),
    ("m/x", ""),
    ("z/held", ""),
    ("app/", "app0"),
    ("app/a", "app/c"),
    ("app/a", "app0\0"),
    ("a", "z"),
    ("app/a", "\0"),
    ("m", "\0"),
    ("\0", "\0"),
];

fn keys() -> impl Iterator<Item = &'static str> {
    SPANS
        .into_iter()
        .filter(|(_, end)| end.is_empty())
        .map(|(key, _)| key)
}

/// Each lease and the key attached to it. Using a lease requires write permission for all of its keys.
const LEASED_KEYS: [(i64, Span); 2] = [(7, ("app/held", "")), (8, ("z/held", ""))];

fn ranges() -> Vec<Row> {
    use range_request::{SortOrder, SortTarget};
    let sorted = |target: SortTarget| {
        move |request: &mut RangeRequest| {
            request.sort_target = target as i32;
            request.sort_order = SortOrder::Descend as i32;
        }
    };
    let options: [&dyn Fn(&mut RangeRequest); 14] = [
        &|_| {},
        &|request| request.serializable = true,
        &|request| request.count_only = true,
        &|request| request.keys_only = true,
        &|request| request.limit = 1,
        &|request| request.revision = 2,
        &sorted(SortTarget::Key),
        &sorted(SortTarget::Version),
        &sorted(SortTarget::Create),
        &sorted(SortTarget::Value),
        &|request| request.min_mod_revision = 1,
        &|request| request.max_mod_revision = 1,
        &|request| request.min_create_revision = 1 << 40,
        &|request| request.max_create_revision = 1,
    ];
    let rows = options.iter().flat_map(|option| {
        SPANS.map(|span| {
            let mut request = range(span.0, span.1);
            option(&mut request);
            row(request, [Read(span)])
        })
    });
    rows.collect()
}

/// Puts of every key with every option, and the permissions that each needs.
fn puts() -> Vec<(PutRequest, Vec<Need>)> {
    let mut puts = Vec::new();
    for key in keys() {
        for prev_kv in [false, true] {
            let mut needs = vec![Write((key, ""))];
            if prev_kv {
                needs.push(Read((key, "")));
            }
            let plain = put(key, 0, prev_kv);
            let (value, lease) = (plain.clone(), plain.clone());
            puts.push((plain, needs.clone()));
            let ignore_value = true;
            puts.push((
                PutRequest {
                    ignore_value,
                    ..value
                },
                needs.clone(),
            ));
            let ignore_lease = true;
            puts.push((
                PutRequest {
                    ignore_lease,
                    ..lease
                },
                needs.clone(),
            ));
            for (id, held) in LEASED_KEYS {
                let needs = [&needs[..], &[Write(held)]].concat();
                puts.push((put(key, id, prev_kv), needs));
            }
        }
    }
    puts
}

fn deletes() -> Vec<(DeleteRangeRequest, Vec<Need>)> {
    let mut deletes = Vec::new();
    for span in SPANS {
        for prev_kv in [false, true] {
            let request = DeleteRangeRequest {
                key: span.0.into(),
                range_end: span.1.into(),
                prev_kv,
            };
            let needs = [Write(span), Read(span)];
            let needs = &needs[..1 + usize::from(prev_kv)];
            deletes.push((request, needs.to_vec()));
        }
    }
    deletes
}

fn compare(span: Span) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key: span.0.into(),
            range_end: span.1.into(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn op(request: Request) -> Vec<RequestOp> {
    vec![RequestOp {
        request: Some(request),
    }]
}

/// Nests a transaction in branches that are not taken. It is never executed, but its permissions are still checked.
fn nest_in_untaken_branches(txn: TxnRequest, depth: usize) -> TxnRequest {
    (0..depth).fold(txn, |inner, _| TxnRequest {
        failure: op(Request::RequestTxn(inner)),
        ..Default::default()
    })
}

fn txns() -> Vec<Row> {
    let mut inner: Vec<(Request, Vec<Need>)> = Vec::new();
    inner.extend(SPANS.map(|span| {
        (
            Request::RequestRange(range(span.0, span.1)),
            vec![Read(span)],
        )
    }));
    let puts = puts().into_iter();
    inner.extend(puts.map(|(request, needs)| (Request::RequestPut(request), needs)));
    let deletes = deletes().into_iter();
    inner.extend(deletes.map(|(request, needs)| (Request::RequestDeleteRange(request), needs)));
    let mut rows = vec![
        row(TxnRequest::default(), NOTHING),
        row(nest_in_untaken_branches(TxnRequest::default(), 2), NOTHING),
        row(nest_in_untaken_branches(TxnRequest::default(), 60), NOTHING),
    ];
    for depth in 0..4 {
        for span in SPANS {
            rows.push(row(
                nest_in_untaken_branches(compare(span), depth),
                [Read(span)],
            ));
        }
        for (request, needs) in &inner {
            let mut txn = TxnRequest::default();
            // At the top level the success branch would be executed, so depth 0 uses the failure branch.
            match depth % 2 {
                1 => txn.success = op(request.clone()),
                _ => txn.failure = op(request.clone()),
            }
            rows.push(row(nest_in_untaken_branches(txn, depth), needs.clone()));
        }
    }
    rows
}

fn watches() -> Vec<Row> {
    let options: [&dyn Fn(&mut WatchCreateRequest); 7] = [
        &|_| {},
        &|request| request.prev_kv = true,
        &|request| request.progress_notify = true,
        &|request| request.filters = vec![0, 1],
        &|request| request.fragment = true,
        &|request| request.start_revision = 2,
        &|request| request.start_revision = 1 << 40,
    ];
    let rows = options.iter().flat_map(|option| {
        SPANS.map(|span| {
            let mut request = watch(span.0, span.1);
            option(&mut request);
            row(create(request), [Read(span)])
        })
    });
    rows.collect()
}

/// A leader key with the right name but the wrong creation revision.
fn leader() -> LeaderKey {
    LeaderKey {
        name: "app/elect".into(),
        key: "app/elect/7".into(),
        rev: 1,
        lease: 7,
    }
}

/// Returns the requests for a method, each with the permissions that it needs.
fn rows(method: Method) -> Vec<Row> {
    use Outcome::*;
    let name = |name: &str| name.to_string();
    let urls = || vec![name("http://127.0.0.1:1")];
    let alarm = |action| AlarmRequest {
        action,
        ..Default::default()
    };
    let (prefix, lock_key): (Span, Span) = (("app/lock/", "app/lock0"), ("app/lock/7", ""));
    let (election, election_key): (Span, Span) =
        (("app/elect/", "app/elect0"), ("app/elect/7", ""));
    let held = |id: i64| LEASED_KEYS.into_iter().filter(move |(held, _)| *held == id);
    let root = || [Authenticated, Root];
    match method {
        Method::Range => ranges(),
        Method::RangeStream => {
            let early = |row: Row| {
                let asked = RangeRequest::decode(&row.message[..]).expect("a request");
                let filters = asked.min_mod_revision
                    + asked.max_mod_revision
                    + asked.min_create_revision
                    + asked.max_create_revision;
                if asked.sort_order == 0 && filters == 0 {
                    row
                } else {
                    row.with_outcome(RejectedBeforeAuth)
                }
            };
            ranges().into_iter().map(early).collect()
        }
        Method::Put => puts()
            .into_iter()
            .map(|(put, needs)| row(put, needs))
            .collect(),
        Method::DeleteRange => {
            let deletes = deletes().into_iter();
            deletes.map(|(delete, needs)| row(delete, needs)).collect()
        }
        Method::Txn => txns(),
        Method::Compact => [false, true]
            .map(|physical| {
                let revision = 1 << 40;
                row(CompactionRequest { revision, physical }, root()).with_outcome(Refused)
            })
            .into(),
        Method::Watch => watches(),
        Method::LeaseGrant => vec![row(LeaseGrantRequest { id: 0, ttl: 60 }, [Authenticated])],
        Method::LeaseRevoke => {
            let mut rows =
                vec![row(LeaseRevokeRequest { id: 9 }, [Authenticated]).with_outcome(Refused)];
            let revoke = |(id, span)| row(LeaseRevokeRequest { id }, [Authenticated, Write(span)]);
            rows.extend(LEASED_KEYS.map(|held| revoke(held).with_outcome(NotAttempted)));
            rows
        }
        Method::LeaseKeepAlive => {
            let mut rows = vec![row(LeaseKeepAliveRequest { id: 9 }, [Authenticated])];
            let renew =
                |(id, span)| row(LeaseKeepAliveRequest { id }, [Authenticated, Write(span)]);
            rows.extend(LEASED_KEYS.map(renew));
            rows
        }
        Method::LeaseTimeToLive => {
            let mut rows = Vec::new();
            for id in [7, 8, 9] {
                rows.push(row(
                    LeaseTimeToLiveRequest { id, keys: false },
                    [Authenticated],
                ));
                let keys = held(id).map(|(_, span)| Read(span));
                let needs = [Authenticated].into_iter().chain(keys).collect::<Vec<_>>();
                rows.push(row(LeaseTimeToLiveRequest { id, keys: true }, needs));
            }
            rows
        }
        Method::LeaseLeases => {
            let [one, other] = LEASED_KEYS.map(|(_, span)| Read(span));
            vec![row(LeaseLeasesRequest {}, [Authenticated, one, other])]
        }
        Method::MemberAdd => {
            let add = |is_learner| MemberAddRequest {
                peer_urls: urls(),
                is_learner,
            };
            vec![
                row(MemberAddRequest::default(), NOTHING).with_outcome(RejectedBeforeAuth),
                row(add(false), root()).with_outcome(NotAttempted),
                row(add(true), root()).with_outcome(NotAttempted),
            ]
        }
        Method::MemberRemove => {
            vec![row(MemberRemoveRequest { id: 1 }, root()).with_outcome(Refused)]
        }
        Method::MemberUpdate => {
            let request = MemberUpdateRequest {
                id: 1,
                peer_urls: urls(),
            };
            vec![row(request, root()).with_outcome(Refused)]
        }
        Method::MemberList => [false, true]
            .map(|linearizable| row(MemberListRequest { linearizable }, [Authenticated]))
            .into(),
        Method::MemberPromote => {
            vec![row(MemberPromoteRequest { id: 1 }, root()).with_outcome(Refused)]
        }
        Method::Alarm => vec![
            row(alarm(0), [Authenticated]),
            row(alarm(1), root()).with_outcome(NotAttempted),
            row(alarm(2), root()),
        ],
        Method::Status => vec![row(StatusRequest {}, [Authenticated])],
        Method::Defragment => vec![row(DefragmentRequest {}, root())],
        Method::Hash => vec![row(HashRequest {}, root())],
        Method::HashKv => [0, 2]
            .map(|revision| row(HashKvRequest { revision }, root()))
            .into(),
        Method::Snapshot => vec![row(SnapshotRequest {}, root())],
        Method::MoveLeader => {
            vec![row(MoveLeaderRequest { target_id: 1 }, root()).with_outcome(Refused)]
        }
        Method::Downgrade => {
            let ask = |action, version: &str| DowngradeRequest {
                action,
                version: version.into(),
            };
            vec![
                row(ask(0, "3.6"), root()),
                row(ask(1, "1.0"), root()).with_outcome(Refused),
                row(ask(2, ""), root()),
            ]
        }
        Method::Follow => vec![row(kv_api::kvpb::FollowRequest::default(), root())],
        Method::Origins => {
            let ask = |span: &Span| {
                let (key, revision) = (span.0.into(), 2);
                let changes = vec![Change { key, revision }];
                row(OriginsRequest { changes }, [Read(*span)])
            };
            SPANS
                .iter()
                .filter(|span| span.1.is_empty())
                .map(ask)
                .collect()
        }
        Method::RevisionAt => vec![row(RevisionAtRequest::default(), [Authenticated])],
        Method::AuthEnable => vec![row(AuthEnableRequest {}, root())],
        Method::AuthDisable => vec![row(AuthDisableRequest {}, root()).with_outcome(NotAttempted)],
        Method::AuthStatus => vec![row(AuthStatusRequest {}, NOTHING)],
        Method::Authenticate => [("root", "wrong"), ("nosuch", "secret"), ("", "")]
            .map(|(user, password)| {
                row(login(user, password), NOTHING).with_outcome(RejectedBeforeAuth)
            })
            .into(),
        Method::UserAdd => {
            let add = |user: &str| AuthUserAddRequest {
                name: name(user),
                ..Default::default()
            };
            vec![
                row(add("root"), root()).with_outcome(Refused),
                row(add("new"), root()).with_outcome(NotAttempted),
            ]
        }
        Method::UserGet => {
            let get = |user: &str| AuthUserGetRequest { name: name(user) };
            let users = USERS.map(|(user, _)| row(get(user), [Authenticated, IsUser(user)]));
            let unknown_user = row(get("nosuch"), [Authenticated, Root]).with_outcome(Refused);
            users.into_iter().chain([unknown_user]).collect()
        }
        Method::UserList => vec![row(AuthUserListRequest {}, root())],
        Method::UserDelete => {
            let delete = |user: &str| AuthUserDeleteRequest { name: name(user) };
            vec![
                row(delete("nosuch"), root()).with_outcome(Refused),
                row(delete("root"), root()).with_outcome(Refused),
                row(delete("owner"), root()).with_outcome(NotAttempted),
            ]
        }
        Method::UserChangePassword => {
            let change = |user: &str| AuthUserChangePasswordRequest {
                name: name(user),
                password: name("new"),
                ..Default::default()
            };
            // Only root can change passwords. Other users cannot even change their own.
            let users = USERS.map(|(user, _)| row(change(user), root()).with_outcome(NotAttempted));
            let unknown_user = row(change("nosuch"), root()).with_outcome(Refused);
            users.into_iter().chain([unknown_user]).collect()
        }
        Method::UserGrantRole => ["nosuch", "root", "owner"]
            .map(|role| {
                let (user, role) = (name("reader"), name(role));
                let end = if role == "nosuch" {
                    Refused
                } else {
                    NotAttempted
                };
                row(AuthUserGrantRoleRequest { user, role }, root()).with_outcome(end)
            })
            .into(),
        Method::UserRevokeRole => [("root", Refused), ("owner", NotAttempted)]
            .map(|(user, end)| {
                let (name, role) = (name(user), name(user));
                row(AuthUserRevokeRoleRequest { name, role }, root()).with_outcome(end)
            })
            .into(),
        Method::RoleAdd => [("root", Refused), ("", Refused), ("new", NotAttempted)]
            .map(|(role, end)| {
                row(AuthRoleAddRequest { name: name(role) }, root()).with_outcome(end)
            })
            .into(),
        Method::RoleGet => {
            let get = |role: &str| AuthRoleGetRequest { role: name(role) };
            let roles = USERS.into_iter().filter(|(role, _)| *role != "roleless");
            let roles = roles.map(|(role, _)| row(get(role), [Authenticated, HasRole(role)]));
            let nothing = row(get("nosuch"), [Authenticated, Root]).with_outcome(Refused);
            roles.chain([nothing]).collect()
        }
        Method::RoleList => vec![row(AuthRoleListRequest {}, root())],
        Method::RoleDelete => [
            ("nosuch", Refused),
            ("root", Refused),
            ("owner", NotAttempted),
        ]
        .map(|(role, end)| {
            row(AuthRoleDeleteRequest { role: name(role) }, root()).with_outcome(end)
        })
        .into(),
        Method::RoleGrantPermission => [("nosuch", Refused), ("reader", NotAttempted)]
            .map(|(role, end)| {
                row(allow(role, Type::Readwrite, "\0", "\0"), root()).with_outcome(end)
            })
            .into(),
        Method::RoleRevokePermission => [("nosuch", Refused), ("owner", NotAttempted)]
            .map(|(role, end)| {
                let request = AuthRoleRevokePermissionRequest {
                    role: name(role),
                    key: "app/".into(),
                    range_end: "app0".into(),
                };
                row(request, root()).with_outcome(end)
            })
            .into(),
        Method::Lock => {
            let request = LockRequest {
                name: "app/lock".into(),
                lease: 7,
            };
            let needs = [
                Write(lock_key),
                Write(LEASED_KEYS[0].1),
                Read(lock_key),
                Read(prefix),
            ];
            vec![row(request, needs)]
        }
        Method::Unlock => keys()
            .map(|key| row(UnlockRequest { key: key.into() }, [Write((key, ""))]))
            .collect(),
        Method::Campaign => {
            let request = CampaignRequest {
                name: "app/elect".into(),
                lease: 7,
                value: Vec::new(),
            };
            let needs = [
                Write(election_key),
                Write(LEASED_KEYS[0].1),
                Read(election_key),
                Read(election),
            ];
            vec![row(request, needs)]
        }
        Method::Proclaim => {
            let request = ProclaimRequest {
                leader: Some(leader()),
                value: Vec::new(),
            };
            vec![row(request, [Read(election_key), Write(election_key)]).with_outcome(Refused)]
        }
        Method::Leader => vec![row(
            LeaderRequest {
                name: "app/elect".into(),
            },
            [Read(election)],
        )],
        Method::Observe => {
            let request = LeaderRequest {
                name: "app/elect".into(),
            };
            vec![row(request, [Read(election)]).with_outcome(ServedOrOpaqueError)]
        }
        Method::Resign => {
            let request = ResignRequest {
                leader: Some(leader()),
            };
            vec![row(request, [Read(election_key), Write(election_key)])]
        }
        Method::HealthCheck | Method::HealthList | Method::HealthWatch => {
            vec![row(HealthCheckRequest::default(), NOTHING)]
        }
    }
}

/// Returns the first key of a span and its exclusive end, if it has one.
fn bounds((key, end): Span) -> (String, Option<String>) {
    match end {
        "" => (key.into(), Some(format!("{key}\0"))),
        "\0" => (key.into(), None),
        end => (key.into(), Some(end.into())),
    }
}

fn covers(grant: Span, asked: Span) -> bool {
    let ((from, to), (first, last)) = (bounds(grant), bounds(asked));
    let ends_inside = match (&to, &last) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(to), Some(last)) => last <= to,
    };
    first >= from && ends_inside
}

/// Returns the error (see `letter`) that an authenticated caller gets if it does not meet `need`.
fn refusal(caller: &str, need: Need) -> Option<char> {
    if caller == "root" {
        return None;
    }
    // If a certificate names an unknown user, checks of the user or its roles fail with a different error.
    let unknown = if caller == "stranger" { '!' } else { 'D' };
    let user = if caller == "certificate" {
        "owner"
    } else {
        caller
    };
    let grant = USERS.iter().find(|(name, _)| *name == user);
    let has = |kind: Type, span: Span| {
        grant.is_some_and(|(_, grant)| {
            grant.is_some_and(|(given, key, end): Grant| {
                (given == kind || given == Type::Readwrite) && covers((key, end), span)
            })
        })
    };
    let (met, otherwise) = match need {
        Authenticated => (true, 'D'),
        Root => (false, unknown),
        IsUser(name) => (name == user, unknown),
        HasRole(role) => (role == user, unknown),
        Read(span) => (has(Type::Read, span), 'D'),
        Write(span) => (has(Type::Write, span), 'D'),
    };
    (!met).then_some(otherwise)
}

/// Returns the expected result (see `letter`), or `None` if this caller must not make the call.
fn expected(caller: &str, method: Method, row: &Row) -> Option<char> {
    let is_open = method.service() == "grpc.health.v1.Health";
    let refusal = match caller {
        _ if row.outcome == Outcome::RejectedBeforeAuth => return Some('!'),
        _ if is_open => None,
        // A token that never existed, and a token whose user's password was changed since.
        "forged" | "former" => Some('T'),
        "nobody" => (!row.needs.is_empty()).then_some('E'),
        _ => row.needs.iter().find_map(|need| refusal(caller, *need)),
    };
    match (refusal, row.outcome) {
        (Some(_), Outcome::ServedOrOpaqueError) => Some('!'),
        (Some(letter), _) => Some(letter),
        (None, Outcome::Refused) => Some('!'),
        (None, Outcome::NotAttempted) => None,
        (None, _) => Some('.'),
    }
}

/// True if a call may change keys that the calls of other callers use.
fn writes(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        Put | DeleteRange | Unlock | Lock | Campaign | Resign
    )
}

async fn call_and_expect(caller: &Caller, method: Method, row: &Row) -> Option<(char, char)> {
    let expected = expected(caller.name, method, row)?;
    let actual = letter(&caller.call(method, row.message.clone()).await);
    Some((actual, expected))
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn every_method_enforces_permissions_for_every_caller() {
    let world = World::new().await;
    let (mut cells, mut wrong) = (0, Vec::new());
    let mut counted: BTreeMap<&str, usize> = BTreeMap::new();
    for method in Method::ALL {
        let rows = rows(*method);
        assert!(!rows.is_empty(), "no rows for {}", method.path());
        for row in rows {
            let actual = if writes(*method) {
                // Run these calls sequentially, because each may see the changes of the previous one.
                let mut actual = Vec::new();
                for caller in &world.callers {
                    actual.push(call_and_expect(caller, *method, &row).await);
                }
                actual
            } else {
                join_all(
                    world
                        .callers
                        .iter()
                        .map(|caller| call_and_expect(caller, *method, &row)),
                )
                .await
            };
            for (caller, actual) in world.callers.iter().zip(actual) {
                let Some((actual, expected)) = actual else {
                    continue;
                };
                cells += 1;
                *counted.entry(method.name()).or_default() += 1;
                if actual != expected {
                    let (name, path, needs) = (caller.name, method.path(), &row.needs);
                    wrong.push(format!(
                        "{name} got {actual}, not {expected}: {path} {needs:?}"
                    ));
                }
            }
            if matches!(method, Method::Put | Method::DeleteRange | Method::Unlock) {
                world.put_back().await;
            }
        }
    }
    println!("{cells} cells: {counted:?}");
    wrong.truncate(50);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(cells >= MIN_CELLS, "only {cells} cells");
}
