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
from tests.simulator.settings import FIRST_CONCURRENT_TASK_NUMBER, FIRST_WATCHER_NUMBER

SHARED_SESSION_CHANCE = 0.25
"""The fraction of simulations in which clients share sessions."""
CLIENTS_PER_APPLICATION = (2, 3, 4)
"""The possible numbers of clients per application. The last application gets the remaining clients."""


class Application:
    """The state that the clients of one application share. `rng` seeds its session."""

    def __init__(self, rng):
        self.session = ClientSession(rng=rng)
        self.seen_revision = 0
        """The highest revision in any response or watch event so far."""
        self.writes_in_flight = 0
        """The number of writes that have started and not completed."""
        self.concurrent_write_count = 0
        """The number of writes that started while another was in flight."""

    def observe_revision(self, revision):
        self.seen_revision = max(self.seen_revision, revision)

    def on_write_started(self):
        self.concurrent_write_count += self.writes_in_flight > 0
        self.writes_in_flight += 1

    def on_write_completed(self):
        self.writes_in_flight -= 1


class Applications:
    """Assigns a simulation's clients to applications. `make_rng` returns the random stream with a given name."""

    def __init__(self, settings, make_rng):
        self._make_rng = make_rng
        self._application_number_by_client = _assign_clients_to_applications(
            make_rng("programs"), settings.clients, settings.watchers
        )
        self._applications_by_number = {}

    @property
    def all(self):
        return list(self._applications_by_number.values())

    def for_client(self, client):
        application_number = self._application_number_by_client.get(client, min(client, FIRST_CONCURRENT_TASK_NUMBER))
        if application_number not in self._applications_by_number:
            self._applications_by_number[application_number] = Application(
                self._make_rng(f"client {application_number}")
            )
        return self._applications_by_number[application_number]

    @property
    def concurrent_write_count(self):
        """The number of writes that started while their application had another in flight."""
        return sum(application.concurrent_write_count for application in self._applications_by_number.values())


def _assign_clients_to_applications(rng, client_count, watcher_count):
    """Map each client to the first client of its application. Empty if every client is its own application."""
    if rng.random() >= SHARED_SESSION_CHANCE:
        return {}
    application_numbers = []
    while len(application_numbers) < client_count:
        application_numbers += [len(application_numbers)] * rng.choice(CLIENTS_PER_APPLICATION)
    application_numbers = application_numbers[:client_count]
    return {
        **dict(enumerate(application_numbers)),
        **{
            FIRST_WATCHER_NUMBER + watcher_index: application_numbers[watcher_index % client_count]
            for watcher_index in range(watcher_count)
        },
    }
