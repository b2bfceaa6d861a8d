"""Stores built from seeded random commands, each with a model of what etcd must serve after a migration."""

import random

from danube_raft.wire.byte_key import key_bytes
from tests.support.kv.kv_driver import Driver

KEY_MARK, VALUE_MARK = b"/key-", b"value-"
"""Every key and every value contains its mark, so that a test can search a file for them."""
KEYS = [KEY_MARK + name for name in (b"a/1", b"a/2", b"a/\xff", b"b/1", b"b/2")]


class RandomStore:
    """`states` and `events` are by revision. A record is (key, value, create_revision, mod_revision, version).

    The last commands depend on the seed, so that any four consecutive seeds cover all compactions of a delete.
    """

    def __init__(self, seed, commands=40):
        self.driver, self._rng = Driver(), random.Random(seed)
        self.states, self.events = {1: {}}, {1: []}
        self.revision, self.compacted, self._serial = 1, 0, 0
        for _ in range(commands):
            self._rng.choice((self._put, self._put, self._put_with_ttl, self._delete, self._txn, self._other_command))()
        self._put(KEYS[0])
        self._txn(KEYS[0])
        if seed % 4 < 3:
            self._compact(self.revision - (seed % 4 == 1))
        if seed % 4 == 2:
            self._put()
        assert self.driver.machine.revision == self.revision

    def _execute(self, *command):
        self._serial += 1
        self.driver.execute(*command, client_id=1 + self._serial % 3, serial=self._serial, low_water=1)

    def _value(self):
        return VALUE_MARK + b"%d" % self._serial

    def _commit(self, *changes):
        """Record one revision. A change is (key, value), and the value None deletes."""
        state, events, revision = dict(self.states[self.revision]), [], self.revision + 1
        for key, value in changes:
            if value is not None:
                _, _, created, _, version = state.get(key, (key, None, revision, 0, 0))
                state[key] = key, value, created, revision, version + 1
                events.append(state[key])
            elif state.pop(key, None):
                events.append((key, None, 0, revision, 0))
        if events:
            self.revision, self.states[revision], self.events[revision] = revision, state, events

    def _put(self, key=None):
        key, value = key or self._rng.choice(KEYS), self._value()
        self._execute("put", key, value, True, 0)
        self._commit((key, value))

    def _put_with_ttl(self):
        key, value = self._rng.choice(KEYS), self._value()
        self._execute("put_with_ttl", key, value, 900_000, True)
        self._commit((key, value))

    def _delete(self):
        key = self._rng.choice(KEYS)
        self._execute("delete", key, True)
        self._commit((key, None))

    def _txn(self, deleted=None):
        deleted = deleted or self._rng.choice(KEYS)
        written, value = self._rng.choice([key for key in KEYS if key != deleted]), self._value()
        self._execute("txn", (), (("range", KEY_MARK), ("delete", deleted, True), ("put", written, value, True, 0)))
        self._commit((deleted, None), (written, value))

    def _other_command(self):
        choice = self._rng.randrange(3)
        if choice == 0:
            self._compact(self._rng.randint(max(1, self.compacted), self.revision))
        elif choice == 1:
            self._execute("compare_and_swap", self._rng.choice(KEYS), b"never", b"never")
        else:
            self.driver.execute("delete_prefix", KEY_MARK + b"a/")
            self._commit(*[(key, None) for key in KEYS[:3]])

    def _compact(self, revision):
        self._execute("compact", revision)
        self.compacted = revision

    def records(self, revision):
        """The sorted records at a revision, which may be beyond the last."""
        return sorted(self.states[min(revision, self.revision)].values())

    def events_from(self, revision):
        return [event for event_revision in range(revision, self.revision + 1) for event in self.events[event_revision]]


def as_model(record):
    """A record or an event of the state machine, in the form of the model."""
    return key_bytes(record[0]), *record[1:5]
