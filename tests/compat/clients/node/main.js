const { readFileSync } = require('fs');
const { Etcd3 } = require('etcd3');

async function main() {
  const etcd = new Etcd3({
    hosts: 'https://localhost:2379',
    auth: { username: 'app', password: 'secret' },
    credentials: {
      rootCertificate: readFileSync('ca.crt'),
      certChain: readFileSync('app.crt'),
      privateKey: readFileSync('app.key'),
    },
  });

  await etcd.put('app/color').value('red');
  console.log('get:', await etcd.get('app/color').string());

  const watcher = await etcd.watch().key('app/color').create();
  const changed = new Promise((resolve) => watcher.once('put', resolve));

  // Write only if the value is unchanged.
  const swapped = await etcd
    .if('app/color', 'Value', '==', 'red')
    .then(etcd.put('app/color').value('blue'))
    .commit();
  console.log('txn:', swapped.succeeded);
  console.log('watch:', (await changed).value.toString());
  await watcher.cancel();

  // The library renews the lease in the background.
  const lease = etcd.lease(30);
  await lease.put('app/session').value('here');
  await lease.revoke();
  console.log('lease: keys left:', await etcd.getAll().prefix('app/session').count());

  await etcd.lock('app/lock').ttl(30).do(async () => console.log('lock: held'));

  // Elections keep their keys under election/, here under app/election/.
  const election = etcd.namespace('app/').election('leader');
  const campaign = election.campaign('node-1');
  await campaign.wait();
  console.log('election:', await election.leader(), 'leads');
  await campaign.resign();

  await etcd.get('secrets').catch((error) => console.log('elsewhere:', error.message));
  etcd.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
