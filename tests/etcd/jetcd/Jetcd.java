// jetcd, connected to a follower: keys, a transaction, a watch, a lease, a lock and an election survive a failover.
// Prints "kill" when the leader may be killed, and "done" at the end. Exits on any error.

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;

public class Jetcd {
  static final int TIMEOUT_S = 20;

  public static void main(String[] arguments) {
    // The threads of the client would keep the program alive after an error.
    try {
      run(Client.builder().endpoints("http://" + arguments[0].split(",")[0]).build());
      System.out.println("done");
      System.exit(0);
    } catch (Exception error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static void run(Client client) throws Exception {
    KV kv = client.getKVClient();
    ByteSequence first = bytes("/java/a"), second = bytes("/java/b"), election = bytes("/java-office");
    long revision = await(kv.put(first, bytes("1"))).getHeader().getRevision();
    var events = new LinkedBlockingQueue<String>();
    client.getWatchClient().watch(
        bytes("/java/"),
        WatchOption.builder().isPrefix(true).withRevision(revision).build(),
        response -> response.getEvents().forEach(
            event -> events.add(event.getEventType() + " " + event.getKeyValue().getKey())));
    long lease = await(client.getLeaseClient().grant(30)).getID();
    long rivalLease = await(client.getLeaseClient().grant(30)).getID();
    await(kv.put(second, bytes("1"), PutOption.builder().withLeaseId(lease).build()));
    var lockKey = await(client.getLockClient().lock(bytes("/java-lock"), lease)).getKey();
    var rivalLock = client.getLockClient().lock(bytes("/java-lock"), rivalLease);
    await(client.getElectionClient().campaign(election, lease, bytes("me")));

    System.out.println("kill");
    System.in.read();

    var replaceTxn = kv.txn()
        .If(new Cmp(first, Cmp.Op.EQUAL, CmpTarget.value(bytes("1"))))
        .Then(Op.put(first, bytes("2"), PutOption.DEFAULT), Op.get(first, GetOption.DEFAULT));
    expect(bytes("2"), await(replaceTxn.commit()).getGetResponses().get(0).getKvs().get(0).getValue());
    expect(30L, await(client.getLeaseClient().keepAliveOnce(lease)).getTTL());
    expect(bytes("me"), await(client.getElectionClient().leader(election)).getKv().getValue());
    expect(false, rivalLock.isDone());
    await(client.getLockClient().unlock(lockKey));
    await(rivalLock);
    await(client.getLeaseClient().revoke(lease));
    for (String event : List.of("PUT /java/a", "PUT /java/b", "PUT /java/a", "DELETE /java/b")) {
      expect(event, events.poll(TIMEOUT_S, SECONDS));
    }
    expect(3, await(client.getClusterClient().listMember()).getMembers().size());
  }

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  static <T> T await(Future<T> future) throws Exception {
    return future.get(TIMEOUT_S, SECONDS);
  }

  static void expect(Object expected, Object actual) {
    if (!expected.equals(actual)) {
      throw new IllegalStateException("expected " + expected + ", found " + actual);
    }
  }
}
