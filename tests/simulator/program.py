"""A simulated application: one session for all its concurrent requests, and the highest revision that it has seen.

- That revision is tracked here, from responses and watch events. It is never read from the session's token, because a
  session that missed an update would then be checked against itself. A simulation has only one cluster, so revisions
  are comparable.
- In most simulations, each client is a separate application. In the others, two to four clients and the watches on
  their machines form one application, like threads that share a store. Several writes of a session are then in flight
  at once, are retried, and reach the log in any order, and watch events constrain concurrent reads. This choice has its
  own random source, so it does not affect the other simulations.
"""

from danube_raft.client.core.session import ClientSession
from tests.simulator.settings import CROWD, WATCHING

SHARED_SHARE = 0.25
"""In so many worlds clients share a session."""
SIZES = (2, 3, 4)
"""How many clients are one program; the last one gets those that are left."""


class Program:
    """One of them; `source` is for its session."""

    def __init__(self, source):
        self.session = ClientSession(rng=source)
        self.seen = 0
        """The highest revision that it was shown."""
        self.writes = 0
        """How many it has under way."""
        self.side_by_side = 0
        """How often it began a write while another was under way."""

    def saw(self, revision):
        self.seen = max(self.seen, revision)

    def write_begun(self):
        self.side_by_side += self.writes > 0
        self.writes += 1

    def write_ended(self):
        self.writes -= 1


class Programs:
    """All of a world; `source_of` makes a source of random numbers of its own for each name."""

    def __init__(self, settings, source_of):
        self._source_of = source_of
        self._shared = _plan(source_of("programs"), settings.clients, settings.watchers)
        self._by_number = {}

    @property
    def all(self):
        return list(self._by_number.values())

    def of(self, client):
        number = self._shared.get(client, min(client, CROWD))
        if number not in self._by_number:
            self._by_number[number] = Program(self._source_of(f"client {number}"))
        return self._by_number[number]

    @property
    def side_by_side(self):
        """How often a program began a write while it had another under way."""
        return sum(program.side_by_side for program in self._by_number.values())


def _plan(source, clients, watchers):
    """The first client of the program that each belongs to. None in most worlds: each client is its own."""
    if source.random() >= SHARED_SHARE:
        return {}
    firsts = []
    while len(firsts) < clients:
        firsts += [len(firsts)] * source.choice(SIZES)
    firsts = firsts[:clients]
    return {
        **dict(enumerate(firsts)),
        **{WATCHING + place: firsts[place % clients] for place in range(watchers)},
    }
