//! Advice on how to fix an error, for each cause.
//!
//! Only `kv …` prints the advice. Under etcd's names, the programs print exactly what etcd prints.

use kv_api::error::ApiError;
use kv_client::Cause;
use kv_interfaces::LocalCause;
use kv_net::tls;

use crate::failure::Failure;
use crate::suggestion;

/// The parts of messages under which the reference lists the advice. The API and TLS have their own tables.
pub const MESSAGE_PARTS: &[(Cause, &str)] = {
    use Cause::*;
    use LocalCause::*;
    &[
        (NothingListens, "nothing listens on"),
        (Lookup, "dial tcp: lookup"),
        (Deadline, "context deadline exceeded"),
        (Local(AddressInUse), "address already in use"),
        (
            Local(NoAdvertisedUrl),
            "--advertise-client-urls is required",
        ),
        (Local(UrlScheme), "URL scheme must be http"),
        (
            Local(UrlScheme),
            "first path segment in URL cannot contain colon",
        ),
        (Local(Removed), "permanently removed from the cluster"),
        (
            Local(NoMemberList),
            "could not retrieve cluster information",
        ),
        (Local(MemberCount), "member count is unequal"),
        (Local(DirectoryInUse), "is in use by another process"),
        (Local(OtherMember), "the flags describe member"),
        (Local(Damaged), "damaged data in"),
        (Local(NameNotListed), "couldn't find local name"),
        (Local(DiskFull), "no space left on device"),
        (Local(NoAccess), "permission denied"),
        (Local(DirectoryNotEmpty), "not empty or could not be read"),
    ]
};

/// Returns the problem behind a failed TLS handshake, and its fix.
pub fn for_tls(cause: tls::Cause) -> (&'static str, &'static str) {
    use tls::Cause::*;
    match cause {
        ClientCertificateMissing => (
            "The server requires a client certificate",
            "Pass a certificate and its key:  --cert=client.crt --key=client.key",
        ),
        ClientExpired => (
            "The client certificate (--cert) has expired or is not yet valid",
            "Renew the certificate. If its dates are right, correct the clock:  date",
        ),
        ClientUntrusted => (
            "The server does not trust the CA that issued the client certificate (--cert)",
            "Pass a certificate that was issued by a CA in the server's --trusted-ca-file.",
        ),
        ClientRejected => (
            "The server rejects this client's TLS connection",
            "Check --cert and --key. The server's log has the reason.",
        ),
        ServerUnsupported => (
            "kv does not support this kind of certificate, although etcd does",
            "Create a new one:  docs/guides/certificates.md",
        ),
        ServerExpired => (
            "The server's certificate has expired or is not yet valid",
            "Replace the file in the server's --cert-file; no restart is needed. If its dates are right, correct the \
             clock:  date",
        ),
        ServerUntrusted => (
            "The server's certificate was issued by a CA that this client does not trust",
            "Pass the certificate of that CA:  --cacert=ca.crt\n\
             If the server's certificate is self-signed, pass that one:  --cacert=server.crt",
        ),
        ServerMisnamed => (
            "The server's certificate is for other addresses than this endpoint",
            "Use an address from the certificate in --endpoints, or issue a certificate that contains this one.",
        ),
        ServerUnnamed => (
            "The server's certificate contains no address",
            "Issue a certificate with the server's address in subjectAltName.",
        ),
        ServerWithoutTls => (
            "The server does not use TLS on this port",
            "Write http:// in --endpoints, and leave out --cacert, --cert and --key.",
        ),
        Closed => (
            "The server closes the connection",
            "If it uses TLS, write https:// in --endpoints and pass the CA's certificate:  --cacert=ca.crt",
        ),
        OnlyHttp => (
            "This port does not serve gRPC, so it is probably the port for members",
            "Use the port for clients, which is 2379 by default:  --endpoints=HOST:2379",
        ),
    }
}

/// Returns an explanation, followed by commands to run.
pub fn for_cause(cause: Cause) -> Option<String> {
    use ApiError::*;
    use Cause::*;
    use LocalCause::*;
    let advice = match cause {
        Tls(cause) => {
            let (problem, fix) = for_tls(cause);
            &format!("{problem}.\n{fix}")
        }
        // Connection errors.
        NothingListens => {
            "Start a server here:        kv server\n\
             Or start a test cluster:    kv local up\n\
             Or use another address:     --endpoints=HOST:2379, or ETCDCTL_ENDPOINTS"
        }
        Lookup => "The name of an endpoint has no address; see --endpoints and ETCDCTL_ENDPOINTS.",
        Deadline => {
            "No server answered in time. To find out why:  kv doctor\n\
             To wait longer:  --command-timeout=30s"
        }
        // Cluster-wide errors.
        Api(NoLeader) => {
            "A majority of the members must run and reach each other. To find out which do:  kv doctor"
        }
        Api(Timeout) => {
            "No quorum answered in time: most members are down, unreachable, or have slow disks.\n\
             To find out which:  kv doctor"
        }
        Api(LeaderChanged) => {
            "Another member became the leader. The request may or may not have been executed: check, then try again."
        }
        Api(TooManyRequests) => {
            "The cluster is overloaded and rejects requests for a moment. To find the busiest keys:  kv top --keys\n\
             A read also gets this error if its response does not fit into the member's --memory-limit. Add --stream or --limit."
        }
        Api(NoSpace) => {
            "The data has reached its quota, or a disk is full. Until there is space, keys can only be read and deleted.\n\
             To see what uses the space:  kv du\n\
             If the current keys fill the quota, delete some first: the commands below free only the history.\n\
             To delete all old versions of the keys, and allow writes again:\n\
             \x20 kv ctl compaction REVISION\n\
             \x20 kv ctl defrag --cluster\n\
             \x20 kv ctl alarm disarm\n\
             To raise the quota, start every member with a higher --quota-backend-bytes."
        }
        Api(Corrupt) => {
            "Members have different data, so the cluster rejects writes. To find and replace the wrong one:  kv doctor\n\
             A live migration blocks writes with the same alarm. The doctor shows that too."
        }
        // Errors caused by the request.
        Api(LeaseNotFound) => {
            "The lease has expired, or belongs to another cluster.\n\
             To list the leases:  kv ctl lease list\n\
             To create one for 60 seconds:  kv ctl lease grant 60"
        }
        Api(Compacted) => {
            "This revision was removed by a compaction. Without --rev, the newest is read; a watch must start later."
        }
        Api(FutureRev) => {
            "The cluster has not reached this revision yet. Its current one:  kv ctl get KEY -w json"
        }
        Api(RequestTooLarge) => {
            "The limit is 1.5 MiB. To raise it, start every member with a higher --max-request-bytes."
        }
        Api(TooManyOps) => {
            "The limit is 128 in one transaction. To raise it, start every member with a higher --max-txn-ops."
        }
        Api(NotSupportedForLearner) => {
            "This endpoint is a learner, which serves few requests. Use a member that votes:  --endpoints=HOST:PORT"
        }
        // Users and permissions.
        Api(PermissionDenied) => {
            "The user lacks a permission. Run these commands as root.\n\
             To show the roles of the user:  kv ctl user get NAME\n\
             To grant access to a key, or with --prefix to all keys below it:\n\
             \x20 kv ctl role grant-permission ROLE readwrite KEY"
        }
        Api(AuthFailed) => {
            "The user name or the password is wrong:  --user=NAME:PASSWORD, or --user=NAME for a prompt"
        }
        Api(UserEmpty) => {
            "The cluster requires a user name:  --user=NAME, which prompts for the password"
        }
        Api(RootUserNotExist) => {
            "Create the root user before enabling authentication:\n\
             \x20 kv ctl user add root\n\
             \x20 kv ctl user grant-role root root"
        }
        Api(RootRoleNotExist) => "Give root its role first:  kv ctl user grant-role root root",
        // Membership changes.
        Api(MemberNotEnoughStarted) => {
            "After this change, too few members would run for a quorum. First start the members that are down:\n\
             \x20 kv ctl member list -w table"
        }
        Api(Unhealthy) => {
            "A member is down or has just started. Wait until all are healthy:  kv health"
        }
        Api(LearnerNotReady) => {
            "The learner is still receiving data. To see how far it is behind:  kv status"
        }
        Api(PeerURLExist) => {
            "The cluster has a member with this address. If that member has lost its data, start it again: it receives \
             all data from the others.\n\
             To replace it with another member, remove it first:  kv ctl member remove NAME"
        }
        Api(MemberNotFound) => "IDs and names of all members:  kv ctl member list",
        // Server startup errors.
        Local(AddressInUse) => {
            "Another program has this port, often another server. To find it:  ss -ltnp\n\
             To start another server, on PORT and the next one:  kv server --port=PORT --data-dir=NEW\n\
             For other addresses, see --listen-client-urls and --listen-peer-urls. A proxy has --listen-addr."
        }
        Local(NoAdvertisedUrl) => {
            "Add the address that clients connect to:  --advertise-client-urls=http://HOST:2379"
        }
        Local(UrlScheme) => "Write the address with its scheme:  http://HOST:PORT",
        Local(Removed) => {
            "To add this member again:\n\
             \x20 kv ctl member add NAME --peer-urls=URL --endpoints=RUNNING_MEMBER\n\
             Then start it with the settings that this command prints."
        }
        Local(NoMemberList) => {
            "No member in --initial-cluster answers, except this one. The flag must list all members, and one of the \
             others must be running.\n\
             To list the members:  kv ctl member list --endpoints=RUNNING_MEMBER\n\
             For a new cluster:  --initial-cluster-state=new"
        }
        Local(MemberCount) => {
            "--initial-cluster has to list the members of the cluster and no others:  kv ctl member list --endpoints=RUNNING_MEMBER\n\
             A new member has to be added before it is started:  kv ctl member add NAME --peer-urls=URL --endpoints=RUNNING_MEMBER"
        }
        Local(DirectoryInUse) => {
            "A server runs on this data already. Stop it first, or choose another --data-dir.\n\
             To find its process:  lsof +D DIRECTORY"
        }
        Local(OtherMember) => {
            "This data belongs to another member or cluster. Choose another --data-dir, or give the flags it began with."
        }
        Local(Damaged) => {
            "A broken disk or another program has changed the files. Keep them: they may have the only copy of some writes. \
             If other members have a leader and the data, move this one's --data-dir away and start it: it receives all data \
             from them. Otherwise restore a snapshot, which loses all later writes:\n\
             \x20 kv utl snapshot restore BACKUP --data-dir=NEW"
        }
        Local(NameNotListed) => {
            "--initial-cluster must contain this member:  --name=a with --initial-cluster=a=http://HOST:2380,…"
        }
        Local(DiskFull) => "The disk is full:  df -h",
        Local(NoAccess) => {
            "This user has no access to the file. Compare its owner (ls -ld) with the user (id)."
        }
        Local(DirectoryNotEmpty) => {
            "A restore never overwrites data. Choose a new --data-dir, or stop the member and rename its directory."
        }
        Api(_) => return None,
    };
    Some(advice.into())
}

/// Formats the hint, the diagnostics and the advice as indented paragraphs.
pub(crate) fn paragraph(failure: &Failure) -> String {
    let diagnostics = &failure.diagnostics;
    // The cause that the diagnostics have found is more precise than that of the error.
    let advice = diagnostics.cause.and_then(for_cause);
    let advice = advice.or_else(|| for_cause(failure.cause?));
    let advice = diagnostics.fill(&advice.unwrap_or_default());

    let parts = [&failure.hint, &diagnostics.text, &advice].into_iter();
    let set_in = parts.filter(|part| !part.is_empty()).map(|part| {
        let lines = part.lines().map(|line| format!("  {line}\n"));
        format!("\n{}", lines.collect::<String>())
    });

    let mut flags = failure.connection_flags.clone();
    if failure.cause == Some(Cause::Api(ApiError::PermissionDenied)) {
        flags = suggestion::as_root(&flags);
    }
    suggestion::with_flags(&String::from_iter(set_in), &flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_errors_from_a_server_get_their_own_advice() {
        for &error in ApiError::ALL {
            let Some(advice) = for_cause(Cause::Api(error)) else {
                continue;
            };
            let cause = kv_client::Error::from(error).cause();
            assert_eq!(cause.and_then(for_cause), Some(advice), "{error}");
        }
    }

    #[test]
    fn all_advice_fits_80_columns() {
        let api = ApiError::ALL.iter().copied().map(Cause::Api);
        let tls = tls::MESSAGE_PARTS.map(|(cause, _)| Cause::Tls(cause));
        let others = MESSAGE_PARTS.iter().map(|(cause, _)| *cause);

        for cause in api.chain(tls).chain(others) {
            let text = crate::terminal::fit(&paragraph(&Failure::caused(Some(cause), "")), 80);
            assert!(
                text.lines().all(|line| line.chars().count() <= 80),
                "{text}"
            );
        }
    }
}
