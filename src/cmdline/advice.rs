//! Tables that map error messages to advice on how to fix the error.
//!
//! Servers, clients and file tools of all versions use etcd's fixed error texts, so the text identifies the cause. Only
//! `kv …` prints the advice. Under etcd's names, the programs print exactly what etcd prints.

use kv_api::error::{ApiError, Unlisted};
use kv_net::tls::Cause;

use crate::failure::Failure;

/// A substring of an error message, and the advice for that error. The advice is an explanation, followed by commands
/// to run.
struct Row(&'static str, &'static str);

/// A cause of a failed TLS handshake, and its fix.
#[derive(Debug, PartialEq, Eq)]
pub struct Tls {
    pub cause: Cause,
    words: &'static str,
    pub problem: &'static str,
    pub fix: &'static str,
}

/// Advice for TLS errors. The first matching row applies. `remote error` means that the server rejected this client.
const TLS: &[Tls] = &[
    Tls {
        cause: Cause::ClientCertificateMissing,
        words: "remote error: tls: certificate required",
        problem: "The server requires a client certificate",
        fix: "Pass a certificate and its key:  --cert=client.crt --key=client.key",
    },
    Tls {
        cause: Cause::ClientExpired,
        words: "remote error: tls: expired certificate",
        problem: "The client certificate (--cert) has expired or is not yet valid",
        fix: "Renew the certificate. If its dates are right, correct the clock:  date",
    },
    Tls {
        cause: Cause::ClientUntrusted,
        words: "remote error: tls: unknown certificate authority",
        problem: "The server does not trust the CA that issued the client certificate (--cert)",
        fix: "Pass a certificate that was issued by a CA in the server's --trusted-ca-file.",
    },
    Tls {
        cause: Cause::ClientRejected,
        words: "remote error: tls: ",
        problem: "The server rejects this client's TLS connection",
        fix: "Check --cert and --key. The server's log has the reason.",
    },
    Tls {
        cause: Cause::ServerUnsupported,
        words: kv_net::tls::REISSUE,
        problem: "kv does not support this kind of certificate, although etcd does",
        fix: "Create a new one:  docs/guides/certificates.md",
    },
    Tls {
        cause: Cause::ServerExpired,
        words: "certificate has expired or is not yet valid",
        problem: "The server's certificate has expired or is not yet valid",
        fix: "Replace the file in the server's --cert-file; no restart is needed. If its dates are right, correct the \
              clock:  date",
    },
    Tls {
        cause: Cause::ServerUntrusted,
        words: "certificate signed by unknown authority",
        problem: "The server's certificate was issued by a CA that this client does not trust",
        fix: "Pass the certificate of that CA:  --cacert=ca.crt\n\
              If the server's certificate is self-signed, pass that one:  --cacert=server.crt",
    },
    Tls {
        cause: Cause::ServerMisnamed,
        words: "certificate is valid for",
        problem: "The server's certificate is for other addresses than this endpoint",
        fix: "Use an address from the certificate in --endpoints, or issue a certificate that contains this one.",
    },
    Tls {
        cause: Cause::ServerUnnamed,
        words: "certificate is not valid for any names",
        problem: "The server's certificate contains no address",
        fix: "Issue a certificate with the server's address in subjectAltName.",
    },
    Tls {
        cause: Cause::ServerWithoutTls,
        words: "first record does not look like a TLS handshake",
        problem: "The server does not use TLS on this port",
        fix: "Write http:// in --endpoints, and leave out --cacert, --cert and --key.",
    },
    Tls {
        cause: Cause::Closed,
        words: "error reading server preface",
        problem: "The server closes the connection",
        fix: "If it uses TLS, write https:// in --endpoints and pass the CA's certificate:  --cacert=ca.crt",
    },
];

/// Advice for all other errors. The first matching row applies.
const TABLE: &[Row] = &[
    // Connection errors.
    Row(
        "nothing listens on",
        "Start a server here:        kv server\n\
         Or start a test cluster:    kv local up\n\
         Or use another address:     --endpoints=HOST:2379, or ETCDCTL_ENDPOINTS",
    ),
    Row(
        "dial tcp: lookup",
        "The name of an endpoint has no address; see --endpoints and ETCDCTL_ENDPOINTS.",
    ),
    Row(
        Unlisted::ContextDeadline.text(),
        "No server answered in time. To find out why:  kv doctor\n\
         To wait longer:  --command-timeout=30s",
    ),
    // Cluster-wide errors.
    Row(
        ApiError::NoLeader.text(),
        "A majority of the members must run and reach each other. To find out which do:  kv doctor",
    ),
    Row(
        ApiError::Timeout.text(),
        "No quorum answered in time: most members are down, unreachable, or have slow disks.\n\
         To find out which:  kv doctor",
    ),
    Row(
        ApiError::LeaderChanged.text(),
        "Another member became the leader. The request may or may not have been executed: check, then try again.",
    ),
    Row(
        ApiError::TooManyRequests.text(),
        "The cluster is overloaded and rejects requests for a moment. To find the busiest keys:  kv top --keys\n\
         A read also gets this error if its response does not fit into the member's --memory-limit. Add --stream or --limit.",
    ),
    Row(
        ApiError::NoSpace.text(),
        "The data has reached its quota, or a disk is full. Until there is space, keys can only be read and deleted.\n\
         To see what uses the space:  kv du\n\
         To delete all old versions of the keys, and allow writes again:\n\
         \x20 kv ctl compaction REVISION\n\
         \x20 kv ctl defrag --cluster\n\
         \x20 kv ctl alarm disarm\n\
         To raise the quota, start every member with a higher --quota-backend-bytes.",
    ),
    Row(
        ApiError::Corrupt.text(),
        "Members have different data, so the cluster rejects writes. To find and replace the wrong one:  kv doctor\n\
         `kv adopt follow` blocks writes with the same alarm. kv doctor shows that too.",
    ),
    // Errors caused by the request.
    Row(
        ApiError::LeaseNotFound.text(),
        "The lease has expired, or belongs to another cluster.\n\
         \x20 kv ctl lease list       lists the leases\n\
         \x20 kv ctl lease grant 60   creates one for 60 seconds",
    ),
    Row(
        ApiError::Compacted.text(),
        "This revision was removed by a compaction. Without --rev, the newest is read; a watch must start later.",
    ),
    Row(
        ApiError::FutureRev.text(),
        "The cluster has not reached this revision yet. Its current one:  kv ctl get x -w json",
    ),
    Row(
        ApiError::RequestTooLarge.text(),
        "The limit is 1.5 MiB. To raise it, start every member with a higher --max-request-bytes.",
    ),
    Row(
        ApiError::TooManyOps.text(),
        "The limit is 128 in one transaction. To raise it, start every member with a higher --max-txn-ops.",
    ),
    Row(
        ApiError::NotSupportedForLearner.text(),
        "This endpoint is a learner, which serves few requests. Use another member:  kv ctl member list -w table",
    ),
    // Users and permissions.
    Row(
        ApiError::PermissionDenied.text(),
        "The user lacks a permission. Run these commands as root.\n\
         To show the roles of the user:  kv ctl user get NAME\n\
         To grant access to a key, or with --prefix to all keys below it:\n\
         \x20 kv ctl role grant-permission ROLE readwrite KEY",
    ),
    Row(
        ApiError::AuthFailed.text(),
        "The user name or the password is wrong:  --user=NAME:PASSWORD, or --user=NAME for a prompt",
    ),
    Row(
        ApiError::UserEmpty.text(),
        "The cluster requires a user name:  --user=NAME, which prompts for the password",
    ),
    Row(
        ApiError::RootUserNotExist.text(),
        "Create the root user before enabling authentication:\n\
         \x20 kv ctl user add root\n\
         \x20 kv ctl user grant-role root root",
    ),
    Row(
        ApiError::RootRoleNotExist.text(),
        "Give root its role first:  kv ctl user grant-role root root",
    ),
    // Membership changes.
    Row(
        ApiError::MemberNotEnoughStarted.text(),
        "After this change, too few members would run for a quorum. First start the members that are down:\n\
         \x20 kv ctl member list -w table",
    ),
    Row(
        ApiError::Unhealthy.text(),
        "A member is down or has just started. Wait until all are healthy:  kv health",
    ),
    Row(
        ApiError::LearnerNotReady.text(),
        "The learner is still receiving data. To see how far it is behind:  kv status",
    ),
    Row(
        ApiError::PeerURLExist.text(),
        "The cluster has a member with this address. If that member has lost its data, start it again: it receives \
         all data from the others.\n\
         To replace it with another member, remove it first:  kv ctl member remove NAME",
    ),
    Row(
        ApiError::MemberNotFound.text(),
        "IDs and names of all members:  kv ctl member list",
    ),
    // Server startup errors.
    Row(
        "address already in use",
        "Another program has this port, often another server. To find it:  ss -ltnp\n\
         To use the ports 4000 and 4001:  kv server --port=4000\n\
         For other addresses, see --listen-client-urls and --listen-peer-urls. A proxy has --listen-addr.",
    ),
    Row(
        "first path segment in URL cannot contain colon",
        "Write the address with its scheme:  http://HOST:PORT",
    ),
    Row(
        "--advertise-client-urls is required",
        "Add the address that clients connect to:  --advertise-client-urls=http://HOST:2379",
    ),
    Row(
        "URL scheme must be http",
        "Write the address with its scheme:  http://HOST:PORT",
    ),
    Row(
        "permanently removed from the cluster",
        "To add this member again:\n\
         \x20 kv ctl member add NAME --peer-urls=URL\n\
         Then start it with the settings that this command prints.",
    ),
    Row(
        "could not retrieve cluster information",
        "No member in --initial-cluster answers, except this one. The flag must list all members, and one of the \
         others must be running.\n\
         To list the members:  kv ctl member list\n\
         For a new cluster:  --initial-cluster-state=new",
    ),
    Row(
        "member count is unequal",
        "--initial-cluster has to list the members of the cluster and no others:  kv ctl member list\n\
         A new member has to be added before it is started:  kv ctl member add NAME --peer-urls=URL",
    ),
    Row(
        "is in use by another process",
        "A server runs on this data already. Stop it first, or choose another --data-dir.\n\
         To find its process:  lsof +D DIRECTORY",
    ),
    Row(
        "the flags describe member",
        "This data belongs to another member or cluster. Choose another --data-dir, or give the flags it began with.",
    ),
    Row(
        "damaged data in",
        "A broken disk or another program has changed the files. If other members have the data, start \
         this one with an empty --data-dir, and it receives all data from them. Otherwise restore a snapshot, which loses all later writes:\n\
         \x20 kv utl snapshot restore BACKUP --data-dir=NEW",
    ),
    Row(
        "couldn't find local name",
        "--initial-cluster must contain this member:  --name=a with --initial-cluster=a=http://HOST:2380,…",
    ),
    Row("no space left on device", "The disk is full:  df -h"),
    Row(
        "permission denied",
        "This user has no access to the file. Compare its owner (ls -ld) with the user (id).",
    ),
    Row(
        "not empty or could not be read",
        "A restore never overwrites data. Choose a new --data-dir, or stop the member and rename its directory.",
    ),
];

/// Returns the advice for a TLS error.
pub fn for_cause(cause: Cause) -> Option<&'static Tls> {
    TLS.iter().find(|row| row.cause == cause)
}

/// Returns the cause if the message is about TLS. This is for errors that are known only as text.
pub fn on_tls(message: &str) -> Option<&'static Tls> {
    TLS.iter().find(|row| message.contains(row.words))
}

/// Returns the advice for a message.
pub(crate) fn on(message: &str) -> Option<String> {
    if let Some(Tls { problem, fix, .. }) = on_tls(message) {
        return Some(format!("{problem}.\n{fix}"));
    }
    let row = TABLE.iter().find(|Row(words, _)| message.contains(words));
    row.map(|Row(_, advice)| advice.to_string())
}

/// Formats the diagnostics and then the advice as two indented paragraphs.
pub(crate) fn paragraph(failure: &Failure) -> String {
    let diagnostics = &failure.diagnostics;
    let message = failure.message.as_deref().filter(|_| !failure.is_usage);
    // Look up advice for the diagnostic text first, because it identifies the cause more precisely than the error
    // message.
    let advice = on(&diagnostics.text).or_else(|| on(message?));
    let advice = diagnostics.fill(&advice.unwrap_or_default());
    let parts = [&diagnostics.text, &advice].into_iter();
    let set_in = parts.filter(|part| !part.is_empty()).map(|part| {
        let lines = part.lines().map(|line| format!("  {line}\n"));
        format!("\n{}", lines.collect::<String>())
    });
    set_in.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_row_shadows_a_later_one() {
        for Row(words, advice) in TABLE {
            assert_eq!(on(words).as_deref(), Some(*advice), "{words}");
        }
        for row in TLS {
            assert_eq!(on_tls(row.words), Some(row), "{}", row.words);
        }
        assert_eq!(on("something else"), None);
    }

    #[test]
    fn all_advice_fits_80_columns() {
        let causes = TLS.iter().map(|row| row.words);
        for words in causes.chain(TABLE.iter().map(|Row(words, _)| *words)) {
            let text = crate::terminal::fit(&paragraph(&Failure::error(words)), 80);
            assert!(
                text.lines().all(|line| line.chars().count() <= 80),
                "{text}"
            );
        }
    }
}
