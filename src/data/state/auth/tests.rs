//! Table-driven tests of changes to users and roles, and of permission checks.

use std::cell::Cell;

use kv_api::authpb::permission::Type;
use kv_api::authpb::{Permission, UserAddOptions};
use kv_api::error::{Error, Unlisted};
use kv_api::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use kv_interfaces::tables::Memory;

use super::*;

/// Users and roles on tables in memory, changed by text commands.
struct Bench {
    auth: Auth,
    tables: Memory,
}

fn permission(kind: &str, key: &str, end: &str) -> Permission {
    let kind = match kind {
        "read" => Type::Read,
        "write" => Type::Write,
        _ => Type::Readwrite,
    };
    Permission {
        perm_type: kind as i32,
        key: key.into(),
        range_end: end.into(),
    }
}

fn restore(tables: &Memory) -> Auth {
    Auth::restore(tables, Duration::from_secs(300)).expect("sound tables")
}

impl Bench {
    fn new() -> Bench {
        let tables = Memory::default();
        let auth = restore(&tables);
        Bench { auth, tables }
    }

    /// Returns the new auth revision, or the error.
    fn run(&mut self, line: &str) -> String {
        let mut words = line.split(' ');
        let mut word = || words.next().unwrap_or_default().to_string();
        let (name, one, two, three, four) = (word(), word(), word(), word(), word());
        let mut batch = Batch::default();
        let auth = &mut self.auth;
        let done = match name.as_str() {
            "enable" => auth.enable(&mut batch).map_err(Error::from),
            "disable" => {
                auth.disable(&mut batch);
                Ok(())
            }
            "user" => {
                let no_password = two == "-";
                let request = AuthUserAddRequest {
                    name: one,
                    hashed_password: if no_password { "?".into() } else { two },
                    options: no_password.then_some(UserAddOptions { no_password }),
                    ..Default::default()
                };
                auth.user_add(&mut batch, &request)
            }
            "password" => {
                let request = AuthUserChangePasswordRequest {
                    name: one,
                    hashed_password: two,
                    ..Default::default()
                };
                auth.user_change_password(&mut batch, &request)
            }
            "delete-user" => auth.user_delete(&mut batch, &one).map_err(Error::from),
            "grant" => {
                let request = AuthUserGrantRoleRequest {
                    user: one,
                    role: two,
                };
                auth.user_grant_role(&mut batch, &request)
            }
            "revoke" => {
                let request = AuthUserRevokeRoleRequest {
                    name: one,
                    role: two,
                };
                auth.user_revoke_role(&mut batch, &request)
            }
            "role" => auth.role_add(&mut batch, &one).map_err(Error::from),
            "delete-role" => auth.role_delete(&mut batch, &one).map_err(Error::from),
            "allow" => {
                let request = AuthRoleGrantPermissionRequest {
                    name: one,
                    perm: Some(permission(&two, &three, &four)),
                };
                let done = auth.role_grant_permission(&mut batch, &request);
                done.map_err(Error::from)
            }
            "forbid" => {
                let request = AuthRoleRevokePermissionRequest {
                    role: one,
                    key: two.into(),
                    range_end: three.into(),
                };
                let done = auth.role_revoke_permission(&mut batch, &request);
                done.map_err(Error::from)
            }
            other => panic!("no such change: {other}"),
        };
        assert!(done.is_ok() || batch.is_empty(), "{line} left changes");
        self.tables.commit(&batch);
        match done {
            Ok(()) => self.auth.revision().to_string(),
            Err(error) => error.to_string(),
        }
    }

    fn run_all(&mut self, lines: &[&str]) {
        for line in lines {
            let answer = self.run(line);
            assert!(answer.parse::<u64>().is_ok(), "{line}: {answer}");
        }
    }

    /// The stored state as text.
    fn show(auth: &Auth) -> String {
        let users = auth
            .users
            .iter()
            .map(|(name, user)| format!("{name} {:?}", user.record));
        let roles = auth
            .roles
            .iter()
            .map(|(name, role)| format!("{name} {role:?}"));
        let all: Vec<String> = users.chain(roles).collect();
        format!("{} {}\n{}", auth.enabled, auth.revision, all.join("\n"))
    }
}

#[test]
fn each_change_has_its_result_and_its_errors() {
    let mut bench = Bench::new();
    let steps = [
        ("enable", "etcdserver: root user does not exist"),
        ("disable", "1"),
        ("user  aGFzaA==", "etcdserver: user name is empty"),
        ("user root aGFzaA==", "2"),
        ("user root aGFzaA==", "etcdserver: user name already exists"),
        ("enable", "etcdserver: root user does not have root role"),
        ("grant root root", "3"),
        ("grant root root", "3"),
        ("enable", "3"),
        ("enable", "3"),
        ("role ", "etcdserver: role name is empty"),
        ("role r", "4"),
        ("role r", "etcdserver: role name already exists"),
        ("user u -", "5"),
        ("grant nobody r", "etcdserver: user name not found"),
        ("grant u nothing", "etcdserver: role name not found"),
        ("grant u r", "6"),
        ("revoke nobody r", "etcdserver: user name not found"),
        (
            "revoke u root",
            "etcdserver: role is not granted to the user",
        ),
        (
            "password nobody aGFzaA==",
            "etcdserver: user name not found",
        ),
        ("password u aGFzaA==", "7"),
        ("allow nothing read a", "etcdserver: role name not found"),
        ("allow r read ", "etcdserver: invalid auth management"),
        ("allow r read b a", "etcdserver: invalid auth management"),
        ("allow r read b b", "etcdserver: invalid auth management"),
        ("allow r read b", "8"),
        ("allow r read b", "9"),
        ("forbid nothing b", "etcdserver: role name not found"),
        (
            "forbid r b c",
            "etcdserver: permission is not granted to the role",
        ),
        ("forbid r b", "10"),
        ("delete-user root", "etcdserver: invalid auth management"),
        ("delete-role root", "etcdserver: invalid auth management"),
        ("revoke root root", "etcdserver: invalid auth management"),
        ("delete-user nobody", "etcdserver: user name not found"),
        ("delete-role nothing", "etcdserver: role name not found"),
        ("delete-role r", "11"),
        ("revoke u r", "etcdserver: role is not granted to the user"),
        ("disable", "12"),
        ("disable", "12"),
        ("revoke root root", "13"),
        ("enable", "etcdserver: root user does not have root role"),
        ("delete-user root", "14"),
    ];
    for (line, expected) in steps {
        assert_eq!(bench.run(line), expected, "{line}");
        let restored = restore(&bench.tables);
        assert_eq!(Bench::show(&restored), Bench::show(&bench.auth), "{line}");
    }
}

/// Names are sorted, a range has only its newest permission type, and `root` has all permissions.
#[test]
fn users_and_roles_are_listed_with_their_permissions() {
    let mut bench = Bench::new();
    bench.run_all(&[
        "role b",
        "role B",
        "role a",
        "role root",
        "user y p2Fz",
        "user x p2Fz",
        "grant x b",
        "grant x a",
        "grant x root",
        "grant x B",
        "allow a readwrite k m",
        "allow a readwrite k l",
        "allow a write b",
        "allow a read k l",
        "allow root read k",
    ]);
    let auth = &bench.auth;
    assert_eq!(auth.users(), ["x", "y"]);
    assert_eq!(auth.roles(), ["B", "a", "b", "root"]);
    assert_eq!(auth.roles_of("x"), Ok(auth.roles()));
    assert_eq!(auth.roles_of("z"), Err(ApiError::UserNotFound));
    let expected = vec![
        permission("write", "b", ""),
        permission("readwrite", "k", "m"),
        permission("read", "k", "l"),
    ];
    assert_eq!(auth.permissions("a"), Ok(expected));
    assert_eq!(
        auth.permissions("root"),
        Ok(vec![permission("all", "", "\0")])
    );
    assert_eq!(auth.permissions("c"), Err(ApiError::RoleNotFound));
}

fn secured() -> Bench {
    let mut bench = Bench::new();
    bench.run_all(&[
        "user root p2Fz",
        "grant root root",
        "enable",
        "user u p2Fz",
        "role r",
        "grant u r",
    ]);
    bench
}

#[test]
fn a_user_has_the_permissions_of_all_its_roles() {
    use Access::*;
    let mut bench = secured();
    bench.run_all(&[
        "role s",
        "grant u s",
        "allow r read a c",
        "allow s readwrite c e",
        "allow s write k",
        "allow r read m \0",
    ]);
    let now = bench.auth.revision();
    let cases = [
        (Read, "a", "", true),
        (Read, "a", "e", true),
        (Read, "a", "e\0", false),
        (Read, "e", "", false),
        (Write, "a", "", false),
        (Write, "c", "e", true),
        (Write, "b", "d", false),
        (Write, "k", "", true),
        (Write, "k", "k\0", true),
        (Write, "k", "l", false),
        (Read, "k", "", false),
        (Read, "n", "\0", true),
        (Read, "k", "\0", false),
        (Write, "m", "\0", false),
    ];
    for (access, key, end, allowed) in cases {
        let may = |name| {
            let who = Who::user(name, now);
            bench
                .auth
                .check_keys(&who, access, key.as_bytes(), end.as_bytes())
        };
        let expected = if allowed {
            Ok(())
        } else {
            Err(ApiError::PermissionDenied)
        };
        assert_eq!(may("u"), expected, "{access:?} [{key}, {end})");
        assert_eq!(may("root"), Ok(()));
    }
}

#[test]
fn the_kind_of_caller_decides_the_error() {
    use ApiError::*;
    let mut bench = secured();
    bench.run_all(&["allow r readwrite k", "password u bmV3", "role later"]);
    let now = bench.auth.revision();
    let signed = |name: &str, revision| {
        Who::User(AuthInfo {
            name: name.into(),
            revision,
            signed: true,
        })
    };
    // Columns: the caller; then the results of `check_user`, of `check_root`, and of a key check.
    let cases = [
        (
            Who::Anonymous,
            Err(UserEmpty),
            Err(UserEmpty),
            Err(UserEmpty),
        ),
        (Who::Member, Ok(()), Ok(()), Ok(())),
        (
            Who::user("", now),
            Err(UserEmpty),
            Err(UserEmpty),
            Err(PermissionDenied),
        ),
        (Who::user("root", now), Ok(()), Ok(()), Ok(())),
        (Who::user("u", now), Ok(()), Err(PermissionDenied), Ok(())),
        (
            Who::user("u", now - 1),
            Ok(()),
            Err(PermissionDenied),
            Ok(()),
        ),
        // This user authenticated before the password was changed.
        (
            Who::user("u", now - 2),
            Err(AuthOldRevision),
            Err(AuthOldRevision),
            Err(AuthOldRevision),
        ),
        (
            Who::user("u", EVERY_REVISION),
            Ok(()),
            Err(PermissionDenied),
            Ok(()),
        ),
        (
            Who::user("gone", now),
            Err(UserNotFound),
            Err(UserNotFound),
            Err(PermissionDenied),
        ),
        // This user is identified by a certificate.
        (
            Who::user("nobody", EVERY_REVISION),
            Ok(()),
            Err(UserNotFound),
            Err(PermissionDenied),
        ),
        (signed("u", now), Ok(()), Err(PermissionDenied), Ok(())),
        (
            signed("u", now - 1),
            Ok(()),
            Err(PermissionDenied),
            Err(AuthOldRevision),
        ),
        (
            signed("root", now - 1),
            Ok(()),
            Ok(()),
            Err(AuthOldRevision),
        ),
        (
            signed("root", now + 1),
            Ok(()),
            Ok(()),
            Err(AuthOldRevision),
        ),
        (
            signed("root", 0),
            Err(UserEmpty),
            Err(UserEmpty),
            Err(UserEmpty),
        ),
    ];
    for (who, user, root, key) in cases {
        let auth = &bench.auth;
        assert_eq!(auth.check_user(&who), user, "{who:?}");
        assert_eq!(auth.check_root(&who), root, "{who:?}");
        assert_eq!(
            auth.check_keys(&who, Access::Write, b"k", b""),
            key,
            "{who:?}"
        );
    }
    bench.run_all(&["disable"]);
    assert_eq!(bench.auth.check_root(&Who::Anonymous), Ok(()));
}

#[test]
fn a_password_change_invalidates_tokens() {
    let mut bench = secured();
    let now = Uptime::default();
    let login = |bench: &mut Bench, name: &str| {
        let request = AuthenticateRequest {
            name: name.into(),
            simple_token: "abcdefghijklmnop".into(),
        };
        let checked = bench.auth.revision();
        bench.auth.authenticate(&request, checked, 17, now)
    };
    assert_eq!(login(&mut bench, "nobody"), Err(ApiError::AuthFailed));
    let ends = [
        ("role other", true),
        ("password root b3RoZXI=", true),
        ("revoke u r", true),
        ("password u bmV3", false),
        ("delete-user u", false),
        ("disable", false),
    ];
    for (change, stays) in ends {
        bench.run("user u p2Fz");
        let token = login(&mut bench, "u").expect("a token");
        assert_eq!(token, "abcdefghijklmnop.17");
        assert!(bench.auth.bearer(&token, now).is_some());
        bench.run_all(&[change]);
        let bearer = bench.auth.bearer(&token, now);
        let expected = stays.then(|| Who::user("u", bench.auth.revision()));
        assert_eq!(bearer, expected, "{change}");
        if change == "delete-user u" {
            bench.run_all(&["user u p2Fz"]);
            assert_eq!(
                bench.auth.bearer(&token, now),
                None,
                "a new user with the same name must not get the old token"
            );
        }
    }
    assert_eq!(login(&mut bench, "u"), Err(ApiError::AuthNotEnabled));
}

#[test]
fn a_password_that_was_changed_meanwhile_gives_no_token() {
    let mut bench = secured();
    let checked = bench.auth.secret("u").expect("a user").revision;
    bench.run_all(&["password u bmV3"]);
    let request = AuthenticateRequest {
        name: "u".into(),
        simple_token: String::new(),
    };
    let given = bench
        .auth
        .authenticate(&request, checked, 1, Uptime::default());
    assert_eq!(given, Err(ApiError::AuthOldRevision));
}

#[test]
fn unknown_user_is_checked_against_another_users_hash() {
    let mut bench = secured();
    bench.run_all(&["user certificate -"]);
    let secret = |name| bench.auth.secret(name);
    let (real, unreal) = (
        secret("u").expect("a user"),
        secret("nobody").expect("a hash"),
    );
    assert!(real.is_real && !unreal.is_real);
    assert!(!unreal.hash.is_empty());
    let refused = secret("certificate").err().expect("it has none");
    assert_eq!(refused.to_string(), Unlisted::NoPassword.to_string());
}

#[test]
fn one_key_of_a_lease_is_checked_for_each_permitted_range() {
    let mut bench = Bench::new();
    bench.run_all(&[
        "user root aGFzaA==",
        "grant root root",
        "user u aGFzaA==",
        "role r",
        "grant u r",
        "allow r read b d",
        "allow r read f g",
        "enable",
    ]);
    let who = Who::user("u", EVERY_REVISION);
    let numbered = |prefix| (0..1000).map(move |number| format!("{prefix}{number:03}"));
    let many: Vec<String> = numbered("b").chain(numbered("f")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let cases: [(&[&str], bool, usize); 8] = [
        // Columns: the lease's keys, whether all may be read, how many are visited.
        (&[], true, 0),
        (&["b"], true, 1),
        (&many[..1000], true, 1),
        (&many, true, 2),
        (&["b", "c", "f"], true, 2),
        (&["b", "e", "f"], false, 2),
        (&["a", "b"], false, 1),
        (&["b", "d"], false, 2),
    ];
    for (keys, is_allowed, visited) in cases {
        let count = Cell::new(0);
        let checked = bench.auth.check_held(&who, Access::Read, |from| {
            let key = keys.iter().find(|key| key.as_bytes() >= from)?;
            count.set(count.get() + 1);
            Some(key.as_bytes())
        });
        assert_eq!(checked.is_ok(), is_allowed, "{keys:?}");
        assert_eq!(count.get(), visited, "{keys:?}");
    }
}

#[test]
fn users_with_the_same_roles_share_their_permissions() {
    let (mut auth, batch) = (secured().auth, &mut Batch::default());
    for (name, role) in [("x", "a"), ("y", "a"), ("z", "b")] {
        let _ = auth.role_add(batch, role);
        let mut user = User::new(Default::default());
        user.record.user.get_or_insert_default().roles = vec![role.into()];
        auth.users.insert(name.into(), user);
    }
    let check =
        |name: &str| auth.check_keys(&Who::user(name, auth.revision()), Access::Write, b"k", &[]);
    let rights = |name: &str| auth.users[name].rights.lock().clone();
    assert!(check("x").is_err() && check("y").is_err());
    assert!(rights("x").ptr_eq(&rights("y")) && rights("x").strong_count() == 1);
    assert!(check("z").is_err());
    assert!(!rights("x").ptr_eq(&rights("z")));
}

#[test]
fn change_of_a_permission_reaches_the_duplicates_that_etcd_has_stored() {
    for change in ["forbid r a c", "allow r read a c"] {
        let mut bench = secured();
        let role = bench.auth.roles.get_mut("r").expect("a role");
        role.key_permission = ["", "c", "c"]
            .map(|end| permission("readwrite", "a", end))
            .into();
        let imported = bench.auth.export();
        bench
            .auth
            .replace(&mut Batch::default(), &imported)
            .expect("valid");
        let write = |auth: &Auth| {
            auth.check_keys(&Who::user("u", auth.revision()), Access::Write, b"b", &[])
        };
        assert_eq!(write(&bench.auth), Ok(()));
        bench.run_all(&[change]);
        assert_eq!(
            write(&bench.auth),
            Err(ApiError::PermissionDenied),
            "{change}"
        );
    }
}
