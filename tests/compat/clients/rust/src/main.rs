use etcd_client::*;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let authority = Certificate::from_pem(std::fs::read("ca.crt")?);
    let own = Identity::from_pem(std::fs::read("app.crt")?, std::fs::read("app.key")?);
    let options = ConnectOptions::new()
        .with_user("app", "secret")
        .with_tls(TlsOptions::new().ca_certificate(authority).identity(own));
    let mut etcd = Client::connect(["https://127.0.0.1:2379"], Some(options)).await?;

    etcd.put("app/color", "red", None).await?;
    let got = etcd.get("app/color", None).await?;
    println!("get: {}", got.kvs()[0].value_str()?);

    // Watch from this revision, so that no change is missed.
    let next = got.header().map_or(0, |header| header.revision() + 1);
    let since = WatchOptions::new().with_start_revision(next);
    let mut changes = etcd.watch("app/color", Some(since)).await?;

    // Write only if the value is unchanged.
    let swap = Txn::new()
        .when([Compare::value("app/color", CompareOp::Equal, "red")])
        .and_then([TxnOp::put("app/color", "blue", None)]);
    println!("txn: {}", etcd.txn(swap).await?.succeeded());
    while let Some(response) = changes.message().await? {
        // The first response confirms the watch, and has no events.
        if let Some(value) = response.events().first().and_then(Event::kv) {
            println!("watch: {}", value.value_str()?);
            break;
        }
    }

    // The key is deleted when its lease expires or is revoked.
    let lease = etcd.lease_grant(30, None).await?.id();
    let here = PutOptions::new().with_lease(lease);
    etcd.put("app/session", "here", Some(here)).await?;
    etcd.lease_revoke(lease).await?;
    let left = etcd.get("app/session", None).await?.count();
    println!("lease: keys left: {left}");

    // If the lease expires, the lock and the leadership are released.
    let lease = etcd.lease_grant(30, None).await?.id();
    let held = LockOptions::new().with_lease(lease);
    let lock = etcd.lock("app/lock", Some(held)).await?;
    println!("lock: held");
    etcd.unlock(lock.key()).await?;

    let mut won = etcd.campaign("app/leader", "node-1", lease).await?;
    let leader = etcd.leader("app/leader").await?;
    let leader = leader.kv().map_or(Ok("nobody"), |kv| kv.value_str())?;
    println!("election: {leader} leads");
    let own = won.take_leader().ok_or("no leader")?;
    etcd.resign(Some(ResignOptions::new().with_leader(own)))
        .await?;
    etcd.lease_revoke(lease).await?;

    if let Err(Error::GRpcStatus(status)) = etcd.get("secrets", None).await {
        println!("elsewhere: {}", status.message());
    }
    Ok(())
}
