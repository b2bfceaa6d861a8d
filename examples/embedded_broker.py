"""A broker that embeds a node. Three such brokers share their metadata without an external service.

    python embedded_broker.py NAME CONFIG_FILE

Each broker registers and campaigns for leadership with one lease, and serves the topics that are assigned to it. The
elected broker assigns the topics. A broker exits if its node ends. See docs/build/embed.md for the configuration files.

    /topics/TOPIC               a topic, which an operator creates
    /brokers/BROKER             the registration of a live broker, deleted when its lease expires
    /assignments/BROKER/TOPIC   assigns the topic to the broker
    /leader/LEASE               the candidates in the election

The main thread monitors the registration and the node, so it must not block for long. A standby can wait for its
election for days, and therefore waits in a second thread.
"""

from __future__ import annotations

import logging
import random
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from danube_raft import Key, Lease, Lock, MetadataStore, Mirror, Node, errors, when

TTL_MS = 5_000
"""How long a dead broker keeps its topics and its leadership."""
STEP_S = 0.5
"""The interval between two steps of either thread. It is below a third of the TTL, which is the time that a broker has
to stop serving after it loses its lease."""

log = logging.getLogger("broker")


class Broker:
    """The work of the main thread."""

    def __init__(self, name: str, node: Node, store: MetadataStore) -> None:
        self.name = name
        self.node = node
        self.store = store
        self.topics: list[str] = []
        """The topics that this broker serves."""

    def run(self) -> None:
        """Serve until the node ends. After a lost lease or an outage, register again."""
        while True:
            try:
                self.register_and_serve()
            except (errors.Unauthenticated, errors.PermissionDenied, errors.InvalidArgument):
                raise  # a retry cannot fix the configuration
            except errors.DanubeRaftError as error:
                log.warning("registering again after %r", error)
            self.exit_if_node_ends(STEP_S)

    def register_and_serve(self) -> None:
        """Serve for the lifetime of one registration, which ends with an exception."""
        with self.store.lease(TTL_MS) as registration:
            written = self.store.put(f"/brokers/{self.name}", "up", lease=registration)
            log.info("registered")
            with self.store.mirror(f"/assignments/{self.name}/") as assignments:
                # Topics may have moved to other brokers before this registration.
                assignments.wait(written.revision)
                self.campaign_and_serve(registration, assignments)

    def campaign_and_serve(self, registration: Lease, assignments: Mirror) -> None:
        """Serve the assigned topics while a second thread campaigns. Raises the first error of either thread."""
        campaign = self.store.election("/leader").campaign(self.name, lease=registration)
        # Closing the campaign ends the second thread, whether it still waits or already leads.
        with ThreadPoolExecutor(max_workers=1) as executor, closing(campaign):
            leading = executor.submit(lead, self.store, campaign)
            try:
                while not leading.done():
                    registration.check()
                    self.serve([key.removeprefix(f"/assignments/{self.name}/") for key in assignments])
                    self.exit_if_node_ends(STEP_S)
                leading.result()
            finally:
                # This comes first, because closing a lease or lock can take as long as its TTL.
                self.serve([])

    def serve(self, topics: list[str]) -> None:
        """Serve exactly these topics. A real broker would open and close them here."""
        if topics != self.topics:
            self.topics = topics
            log.info("serving %s", topics)

    def exit_if_node_ends(self, timeout_s: float) -> None:
        """Wait for `timeout_s` seconds, and exit with code 1 as soon as the node has ended."""
        try:
            cause = self.node.wait(timeout_s)
        except errors.Timeout:
            return
        sys.exit(f"{self.name}: the node has ended: {cause}")


def lead(store: MetadataStore, campaign: Lock) -> None:
    """Wait to be elected, then keep all topics assigned. Raises an error when the campaign is lost or closed."""
    with campaign as leadership:
        log.info("leading")
        while True:
            leadership.check()
            release_topics_of_dead_brokers(store, leadership)
            assign_free_topics(store, leadership)
            time.sleep(STEP_S)


def release_topics_of_dead_brokers(store: MetadataStore, leadership: Lock) -> None:
    """Delete the assignments of the brokers that are not registered."""
    live_brokers = list_names(store, "/brokers/")
    for assignment in list_names(store, "/assignments/"):
        broker, _ = assignment.split("/", 1)
        if broker not in live_brokers:
            # Since the reads, this leader may have been deposed, or the broker may have registered again.
            is_still_dead = Key(f"/brokers/{broker}").is_absent()
            store.txn(when(leadership.fence, is_still_dead).then(Key(f"/assignments/{assignment}").delete()))


def assign_free_topics(store: MetadataStore, leadership: Lock) -> None:
    """Assign each topic that has no broker to a random live broker."""
    live_brokers = list_names(store, "/brokers/")
    if not live_brokers:
        return
    assigned_topics = {assignment.split("/", 1)[1] for assignment in list_names(store, "/assignments/")}
    for topic in list_names(store, "/topics/"):
        if topic not in assigned_topics:
            broker = random.choice(live_brokers)
            store.txn(when(leadership.fence).then(Key(f"/assignments/{broker}/{topic}").put("assigned")))


def list_names(store: MetadataStore, prefix: str) -> list[str]:
    """Return the keys under a prefix, without the prefix. The result includes all writes of earlier leaders."""
    return [key.removeprefix(prefix) for key in store.keys(prefix)]


def main(name: str, config_file: str) -> None:
    """Run one broker with its node."""
    logging.basicConfig(stream=sys.stdout, format=f"{name}: %(message)s")
    log.setLevel(logging.INFO)
    # Leaving the `with` blocks revokes the lease, so the other brokers need not wait for it to expire.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, lambda *_: sys.exit())

    with Node(config_file) as node, MetadataStore(node.endpoint) as store:
        Broker(name, node, store).run()


if __name__ == "__main__":
    main(*sys.argv[1:])
