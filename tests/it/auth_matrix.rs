//! The authorisation matrix: every method of the API with its options, as every kind of caller.
//!
//! What has to come out follows from what a call needs. That is written down here from etcd's documented rules, once for
//! each method, and held against the users' grants by a few lines that know nothing of the server. A method without rows
//! does not compile.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kv::proto::authpb::permission::Type;
use kv::proto::etcdserverpb::*;
use kv::proto::healthpb::HealthCheckRequest;
use kv::proto::v3electionpb::CampaignRequest;
use kv::proto::v3electionpb::LeaderKey;
use kv::proto::v3electionpb::LeaderRequest;
use kv::proto::v3electionpb::ProclaimRequest;
use kv::proto::v3electionpb::ResignRequest;
use kv::proto::v3lockpb::LockRequest;
use kv::proto::v3lockpb::UnlockRequest;
use kv::rpc::Method;
use prost::Message;
use request_op::Request;

use crate::auth::Caller;
use crate::auth::Grant;
use crate::auth::USERS;
use crate::auth::World;
use crate::auth::allow;
use crate::auth::create;
use crate::auth::letter;
use crate::auth::login;
use crate::auth::put;
use crate::auth::range;
use crate::auth::watch;

/// Cells that there have to be.
const CELLS: usize = 5000;

/// A key, or all from it up to an end as requests name it.
type Span = (&'static str, &'static str);

/// What somebody has to have for a call to be answered.
#[derive(Clone, Copy, Debug)]
enum Need {
    /// To have said who it is.
    Name,
    Root,
    Read(Span),
    Write(Span),
    /// To be this user, or root.
    Being(&'static str),
    /// To have this role, or root.
    Having(&'static str),
}

use Need::*;

/// What becomes of a call that is allowed.
#[derive(Clone, Copy, PartialEq)]
enum End {
    Served,
    /// Refused for a reason of its own.
    Refused,
    /// It would change what the others are asked about, so nobody who may tries.
    Untried,
    /// Served, but whoever may not hears no reason, as in etcd.
    Mute,
    /// Refused before anybody is asked who they are.
    Early,
}

const NOTHING: [Need; 0] = [];

struct Row {
    message: Vec<u8>,
    needs: Vec<Need>,
    end: End,
}

fn row(message: impl Message, needs: impl Into<Vec<Need>>) -> Row {
    Row {
        message: message.encode_to_vec(),
        needs: needs.into(),
        end: End::Served,
    }
}

impl Row {
    fn ends(self, end: End) -> Row {
        Row { end, ..self }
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

/// The keys on the leases that there are: all of them have to be written by whoever uses one.
const HELD: [(i64, Span); 2] = [(7, ("app/held", "")), (8, ("z/held", ""))];

fn ranges() -> Vec<Row> {
    use range_request::SortOrder;
    use range_request::SortTarget;
    let sorted = |target: SortTarget| {
        move |it: &mut RangeRequest| {
            it.sort_target = target as i32;
            it.sort_order = SortOrder::Descend as i32;
        }
    };
    let options: [&dyn Fn(&mut RangeRequest); 14] = [
        &|_| {},
        &|it| it.serializable = true,
        &|it| it.count_only = true,
        &|it| it.keys_only = true,
        &|it| it.limit = 1,
        &|it| it.revision = 2,
        &sorted(SortTarget::Key),
        &sorted(SortTarget::Version),
        &sorted(SortTarget::Create),
        &sorted(SortTarget::Value),
        &|it| it.min_mod_revision = 1,
        &|it| it.max_mod_revision = 1,
        &|it| it.min_create_revision = 1 << 40,
        &|it| it.max_create_revision = 1,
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

/// Puts of every key with every option, and what each needs.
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
            for (id, held) in HELD {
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

/// A transaction inside of branches that are not taken. Nothing of it happens, and all of it is asked about.
fn buried(txn: TxnRequest, depth: usize) -> TxnRequest {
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
        row(buried(TxnRequest::default(), 2), NOTHING),
    ];
    for depth in 0..4 {
        for span in SPANS {
            rows.push(row(buried(compare(span), depth), [Read(span)]));
        }
        for (request, needs) in &inner {
            let mut txn = TxnRequest::default();
            // At the top the first branch is the one that is taken.
            match depth % 2 {
                1 => txn.success = op(request.clone()),
                _ => txn.failure = op(request.clone()),
            }
            rows.push(row(buried(txn, depth), needs.clone()));
        }
    }
    rows
}

fn watches() -> Vec<Row> {
    let options: [&dyn Fn(&mut WatchCreateRequest); 7] = [
        &|_| {},
        &|it| it.prev_kv = true,
        &|it| it.progress_notify = true,
        &|it| it.filters = vec![0, 1],
        &|it| it.fragment = true,
        &|it| it.start_revision = 2,
        &|it| it.start_revision = 1 << 40,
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

/// Somebody who has the place of the leader, but took it at another time.
fn leader() -> LeaderKey {
    LeaderKey {
        name: "app/elect".into(),
        key: "app/elect/7".into(),
        rev: 1,
        lease: 7,
    }
}

/// What is asked with a method, and what it needs.
fn rows(method: Method) -> Vec<Row> {
    use End::*;
    let name = |name: &str| name.to_string();
    let urls = || vec![name("http://127.0.0.1:1")];
    let alarm = |action| AlarmRequest {
        action,
        ..Default::default()
    };
    let (prefix, place): (Span, Span) = (("app/lock/", "app/lock0"), ("app/lock/7", ""));
    let (election, seat): (Span, Span) = (("app/elect/", "app/elect0"), ("app/elect/7", ""));
    let held = |id: i64| HELD.into_iter().filter(move |(held, _)| *held == id);
    let root = || [Name, Root];
    match method {
        Method::Range => ranges(),
        Method::RangeStream => {
            let early = |it: Row| {
                let asked = RangeRequest::decode(&it.message[..]).expect("a request");
                let filters = asked.min_mod_revision
                    + asked.max_mod_revision
                    + asked.min_create_revision
                    + asked.max_create_revision;
                match asked.sort_order == 0 && filters == 0 {
                    true => it,
                    false => it.ends(Early),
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
                row(CompactionRequest { revision, physical }, root()).ends(Refused)
            })
            .into(),
        Method::Watch => watches(),
        Method::LeaseGrant => vec![row(LeaseGrantRequest { id: 0, ttl: 60 }, [Name])],
        Method::LeaseRevoke => {
            let mut rows = vec![row(LeaseRevokeRequest { id: 9 }, [Name]).ends(Refused)];
            let revoke = |(id, span)| row(LeaseRevokeRequest { id }, [Name, Write(span)]);
            rows.extend(HELD.map(|held| revoke(held).ends(Untried)));
            rows
        }
        Method::LeaseKeepAlive => {
            let mut rows = vec![row(LeaseKeepAliveRequest { id: 9 }, [Name])];
            let renew = |(id, span)| row(LeaseKeepAliveRequest { id }, [Name, Write(span)]);
            rows.extend(HELD.map(renew));
            rows
        }
        Method::LeaseTimeToLive => {
            let mut rows = Vec::new();
            for id in [7, 8, 9] {
                rows.push(row(LeaseTimeToLiveRequest { id, keys: false }, [Name]));
                let keys = held(id).map(|(_, span)| Read(span));
                let needs = [Name].into_iter().chain(keys).collect::<Vec<_>>();
                rows.push(row(LeaseTimeToLiveRequest { id, keys: true }, needs));
            }
            rows
        }
        Method::LeaseLeases => {
            let [one, other] = HELD.map(|(_, span)| Read(span));
            vec![row(LeaseLeasesRequest {}, [Name, one, other])]
        }
        Method::MemberAdd => {
            let add = |is_learner| MemberAddRequest {
                peer_ur_ls: urls(),
                is_learner,
            };
            vec![
                row(MemberAddRequest::default(), NOTHING).ends(Early),
                row(add(false), root()).ends(Untried),
                row(add(true), root()).ends(Untried),
            ]
        }
        Method::MemberRemove => vec![row(MemberRemoveRequest { id: 1 }, root()).ends(Refused)],
        Method::MemberUpdate => {
            let request = MemberUpdateRequest {
                id: 1,
                peer_ur_ls: urls(),
            };
            vec![row(request, root()).ends(Refused)]
        }
        Method::MemberList => [false, true]
            .map(|linearizable| row(MemberListRequest { linearizable }, [Name]))
            .into(),
        Method::MemberPromote => vec![row(MemberPromoteRequest { id: 1 }, root()).ends(Refused)],
        Method::Alarm => vec![
            row(alarm(0), [Name]),
            row(alarm(1), root()).ends(Untried),
            row(alarm(2), root()),
        ],
        Method::Status => vec![row(StatusRequest {}, [Name])],
        Method::Defragment => vec![row(DefragmentRequest {}, root())],
        Method::Hash => vec![row(HashRequest {}, root())],
        Method::HashKv => [0, 2]
            .map(|revision| row(HashKvRequest { revision }, root()))
            .into(),
        Method::Snapshot => vec![row(SnapshotRequest {}, root())],
        Method::MoveLeader => vec![row(MoveLeaderRequest { target_id: 1 }, root()).ends(Refused)],
        Method::Downgrade => {
            let ask = |action, version: &str| DowngradeRequest {
                action,
                version: version.into(),
            };
            vec![
                row(ask(0, "3.6"), root()),
                row(ask(1, "1.0"), root()).ends(Refused),
                row(ask(2, ""), root()),
            ]
        }
        Method::AuthEnable => vec![row(AuthEnableRequest {}, root())],
        Method::AuthDisable => vec![row(AuthDisableRequest {}, root()).ends(Untried)],
        Method::AuthStatus => vec![row(AuthStatusRequest {}, NOTHING)],
        Method::Authenticate => [("root", "wrong"), ("nosuch", "secret"), ("", "")]
            .map(|(user, password)| row(login(user, password), NOTHING).ends(Early))
            .into(),
        Method::UserAdd => {
            let add = |user: &str| AuthUserAddRequest {
                name: name(user),
                ..Default::default()
            };
            vec![
                row(add("root"), root()).ends(Refused),
                row(add("new"), root()).ends(Untried),
            ]
        }
        Method::UserGet => {
            let get = |user: &str| AuthUserGetRequest { name: name(user) };
            let users = USERS.map(|(user, _)| row(get(user), [Name, Being(user)]));
            let nobody = row(get("nosuch"), [Name, Root]).ends(Refused);
            users.into_iter().chain([nobody]).collect()
        }
        Method::UserList => vec![row(AuthUserListRequest {}, root())],
        Method::UserDelete => {
            let delete = |user: &str| AuthUserDeleteRequest { name: name(user) };
            vec![
                row(delete("nosuch"), root()).ends(Refused),
                row(delete("root"), root()).ends(Refused),
                row(delete("owner"), root()).ends(Untried),
            ]
        }
        Method::UserChangePassword => {
            let change = |user: &str| AuthUserChangePasswordRequest {
                name: name(user),
                password: name("new"),
                ..Default::default()
            };
            // Nobody changes a password but root, not even the own one.
            let users = USERS.map(|(user, _)| row(change(user), root()).ends(Untried));
            let nobody = row(change("nosuch"), root()).ends(Refused);
            users.into_iter().chain([nobody]).collect()
        }
        Method::UserGrantRole => ["nosuch", "root", "owner"]
            .map(|role| {
                let (user, role) = (name("reader"), name(role));
                let end = if role == "nosuch" { Refused } else { Untried };
                row(AuthUserGrantRoleRequest { user, role }, root()).ends(end)
            })
            .into(),
        Method::UserRevokeRole => [("root", Refused), ("owner", Untried)]
            .map(|(user, end)| {
                let (name, role) = (name(user), name(user));
                row(AuthUserRevokeRoleRequest { name, role }, root()).ends(end)
            })
            .into(),
        Method::RoleAdd => [("root", Refused), ("", Refused), ("new", Untried)]
            .map(|(role, end)| row(AuthRoleAddRequest { name: name(role) }, root()).ends(end))
            .into(),
        Method::RoleGet => {
            let get = |role: &str| AuthRoleGetRequest { role: name(role) };
            let roles = USERS.into_iter().filter(|(role, _)| *role != "roleless");
            let roles = roles.map(|(role, _)| row(get(role), [Name, Having(role)]));
            let nothing = row(get("nosuch"), [Name, Root]).ends(Refused);
            roles.chain([nothing]).collect()
        }
        Method::RoleList => vec![row(AuthRoleListRequest {}, root())],
        Method::RoleDelete => [("nosuch", Refused), ("root", Refused), ("owner", Untried)]
            .map(|(role, end)| row(AuthRoleDeleteRequest { role: name(role) }, root()).ends(end))
            .into(),
        Method::RoleGrantPermission => [("nosuch", Refused), ("reader", Untried)]
            .map(|(role, end)| row(allow(role, Type::Readwrite, "\0", "\0"), root()).ends(end))
            .into(),
        Method::RoleRevokePermission => [("nosuch", Refused), ("owner", Untried)]
            .map(|(role, end)| {
                let request = AuthRoleRevokePermissionRequest {
                    role: name(role),
                    key: "app/".into(),
                    range_end: "app0".into(),
                };
                row(request, root()).ends(end)
            })
            .into(),
        Method::Lock => {
            let request = LockRequest {
                name: "app/lock".into(),
                lease: 7,
            };
            let needs = [Write(place), Write(HELD[0].1), Read(place), Read(prefix)];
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
            let needs = [Write(seat), Write(HELD[0].1), Read(seat), Read(election)];
            vec![row(request, needs)]
        }
        Method::Proclaim => {
            let request = ProclaimRequest {
                leader: Some(leader()),
                value: Vec::new(),
            };
            vec![row(request, [Read(seat), Write(seat)]).ends(Refused)]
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
            vec![row(request, [Read(election)]).ends(Mute)]
        }
        Method::Resign => {
            let request = ResignRequest {
                leader: Some(leader()),
            };
            vec![row(request, [Read(seat), Write(seat)])]
        }
        Method::HealthCheck | Method::HealthList | Method::HealthWatch => {
            vec![row(HealthCheckRequest::default(), NOTHING)]
        }
    }
}

/// Where a span begins, and the first key behind it if it ends.
fn bounds((key, end): Span) -> (String, Option<String>) {
    match end {
        "" => (key.into(), Some(format!("{key}\0"))),
        "\0" => (key.into(), None),
        end => (key.into(), Some(end.into())),
    }
}

fn covers(grant: Span, asked: Span) -> bool {
    let ((from, to), (first, last)) = (bounds(grant), bounds(asked));
    let ends = match (&to, &last) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(to), Some(last)) => last <= to,
    };
    first >= from && ends
}

/// What somebody who is known hears of a need that is not met.
fn refusal(caller: &str, need: Need) -> Option<char> {
    if caller == "root" {
        return None;
    }
    // A certificate that names no user is told so where only users matter.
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
        Name => (true, 'D'),
        Root => (false, unknown),
        Being(name) => (name == user, unknown),
        Having(role) => (role == user, unknown),
        Read(span) => (has(Type::Read, span), 'D'),
        Write(span) => (has(Type::Write, span), 'D'),
    };
    (!met).then_some(otherwise)
}

/// What a caller has to hear. Nothing if it is not to try.
fn expected(caller: &str, method: Method, row: &Row) -> Option<char> {
    let is_open = method.service() == "grpc.health.v1.Health";
    let refusal = match caller {
        _ if row.end == End::Early => return Some('!'),
        _ if is_open => None,
        // Another one's password was changed since, or there never was such a token.
        "forged" | "former" => Some('T'),
        "nobody" => (!row.needs.is_empty()).then_some('E'),
        _ => row.needs.iter().find_map(|need| refusal(caller, *need)),
    };
    match (refusal, row.end) {
        (Some(_), End::Mute) => Some('!'),
        (Some(letter), _) => Some(letter),
        (None, End::Refused) => Some('!'),
        (None, End::Untried) => None,
        (None, _) => Some('.'),
    }
}

/// True if a call may change keys that others are asked about.
fn writes(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        Put | DeleteRange | Unlock | Lock | Campaign | Resign
    )
}

async fn hear(caller: &Caller, method: Method, row: &Row) -> Option<(char, char)> {
    let expected = expected(caller.name, method, row)?;
    let heard = letter(&caller.call(method, row.message.clone()).await);
    Some((heard, expected))
}

#[tokio::test]
async fn every_call_is_answered_to_those_who_may() {
    let world = World::new().await;
    let (mut cells, mut wrong) = (0, Vec::new());
    let mut counted: BTreeMap<&str, usize> = BTreeMap::new();
    for method in Method::ALL {
        let rows = rows(*method);
        assert!(!rows.is_empty(), "nobody asks for {}", method.path());
        for row in rows {
            let heard = match writes(*method) {
                // One after the other: each may find what the one before has left.
                true => {
                    let mut heard = Vec::new();
                    for caller in &world.callers {
                        heard.push(hear(caller, *method, &row).await);
                    }
                    heard
                }
                false => join_all(world.callers.iter().map(|it| hear(it, *method, &row))).await,
            };
            for (caller, heard) in world.callers.iter().zip(heard) {
                let Some((heard, expected)) = heard else {
                    continue;
                };
                cells += 1;
                *counted.entry(method.name()).or_default() += 1;
                if heard != expected {
                    let (name, path, needs) = (caller.name, method.path(), &row.needs);
                    wrong.push(format!(
                        "{name} hears {heard}, not {expected}: {path} {needs:?}"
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
    assert!(cells >= CELLS, "only {cells} cells");
}
