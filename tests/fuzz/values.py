"""Field values for the fuzzer, selected by the protocol declarations.

There is one pool of candidates: boundary numbers, strings, bytes, the constants that `wire/` defines, and the samples
of every operation and message (`wire_samples.py`). Each argument's validator selects the candidates that it accepts,
and the decoder does the same for each field of a peer message. A new operation or message therefore needs no change
here. Transaction conditions and steps are built in the same way, from the declarations in `wire/transactions.py`.
"""

from itertools import chain

from wire_samples import HEADER, PEER, REQUESTS

from danube_raft.errors import Rejected
from danube_raft.wire import arguments, client, codec, entry, limits, peer, transactions
from danube_raft.wire.declarations import REQUIRED

ROOT = "/fuzz"
"""The fuzzer's own keys are below it."""

_INTEGERS = [edge + step for edge in (0, 1 << 8, 1 << 16, 1 << 31, 1 << 32, limits.MAX_INTEGER, 1 << 63)
             for step in (-1, 0, 1)]  # fmt: skip
_TEXTS = ["", "/", ROOT, f"{ROOT}/a", f"{ROOT}/b/c", f"{ROOT}/\0", f"{ROOT}/é\N{GRINNING FACE}", "\U0010ffff", "127.0.0.1:1",
          ROOT.ljust(limits.MAX_KEY_BYTES, "k"), "k" * (limits.MAX_KEY_BYTES + 1)]  # fmt: skip
_BYTES = [b"", b"v", bytes(32), bytes(65_536)]
_LARGE = bytes(limits.REQUEST_BYTES - 1_000)
SIZES = (0, 1, 2, 5, limits.MAX_STEPS)
"""Of the parts of a transaction."""


def _words(module):
    """The texts that a module defines: kinds of members, actions, levels of consistency."""
    for value in vars(module).values():
        if isinstance(value, tuple):
            yield from (item for item in value if isinstance(item, str))
        elif isinstance(value, str) and len(value) < 20:
            yield value


def _pool():
    samples = chain(*(given for given, _ in REQUESTS.values()), *PEER)
    words = chain(*map(_words, (arguments, client, entry, transactions)))
    lists = [
        (ROOT,) * limits.MAX_PREFIXES,
        ("",) * (limits.MAX_PREFIXES + 1),
        ((1, 0),) * limits.MAX_EXPIRED_LEASES,
        (),
    ]
    candidates = [None, True, False, 0.5, *_INTEGERS, *_TEXTS, *_BYTES, *words, *lists, *samples]
    # Compared by their bytes, since 1 equals True.
    return list({codec.pack(value): value for value in candidates}.values())


POOL = _pool()


def _accepts(check, value):
    try:
        check("", value)
    except Rejected:
        return False
    return True


class Values:
    """Chooses from the pool. `learnt`: numbers of the cluster under attack, such as its ids, term and revision.

    `large`: whether values may be nearly as large as a request.
    """

    def __init__(self, learnt=(), large=True):
        self.pool = [*POOL, *learnt, *([_LARGE] if large else [])]
        self._accepted = {}
        self._made = {
            transactions.check_conditions: self._conditions,
            transactions.check_branch: self._steps,
            transactions.check_read_only_branch: self._reads,
        }
        self._of_field = {}

    def accepted(self, check):
        """The values that an argument may have."""
        found = self._accepted.get(check)
        if found is None:
            found = self._accepted[check] = [value for value in self.pool if _accepts(check, value)]
            assert found, f"no candidate passes {check.__name__}: give the operation a sample in wire_samples.py"
        return found

    def valid(self, declared, rng):
        """Arguments that an operation accepts; the last optional ones may be left out."""
        required = sum(argument.default is REQUIRED for argument in declared)
        given = rng.randint(required, len(declared))
        return tuple([self._choose(argument.check, rng) for argument in declared[:given]])

    def _choose(self, check, rng):
        made = self._made.get(check)
        return rng.choice(self.accepted(check)) if made is None else made(rng)

    def _conditions(self, rng):
        """Some conditions, or as many as there may be."""
        found = []
        for field in rng.choices(list(transactions.FIELDS), k=rng.choice(SIZES)):
            key = arguments.check_prefix if field == transactions.EMPTY else arguments.check_key
            condition = field, self._choose(key, rng), self._choose(transactions.FIELDS[field], rng)
            if field not in (transactions.EXISTS, transactions.EMPTY) and rng.random() < 0.5:
                end = rng.choice((None, ROOT, ""))
                condition = field, rng.choice(list(transactions.RELATIONS)), condition[1], end, condition[2]
            found.append(condition)
        return tuple(found)

    def _steps(self, rng):
        """Some steps, or as many as there may be.

        Half of the transactions repeat one read: no key may be written twice.
        """
        names, size = list(transactions.STEPS), rng.choice(SIZES)
        if rng.random() < 0.5:
            return (self._step(rng.choice(("get", "range")), rng),) * size
        found = ()
        if rng.random() < 0.1:
            found = ((transactions.TXN, self._conditions(rng), (self._step("get", rng),), self._steps(rng)),)
            found = found if _accepts(transactions.check_branch, found) else ()
        for name in rng.choices(names, k=size):
            longer = (*found, self._step(name, rng))
            found = longer if _accepts(transactions.check_branch, longer) else found
        return found

    def _reads(self, rng):
        """The steps of a transaction that writes nothing."""
        return tuple([self._step(name, rng) for name in rng.choices(("get", "range"), k=rng.choice(SIZES))])

    def _step(self, name, rng):
        return name, *self.valid(transactions.STEPS[name].arguments, rng)

    def widest(self, declared, rng):
        """As `valid`, for as much as possible: the shortest of all prefixes, the first of all revisions."""
        chosen = list(self.valid(declared, rng))
        for place, argument in enumerate(declared[: len(chosen)]):
            accepted = self.accepted(argument.check)
            texts = [value for value in accepted if isinstance(value, str)]
            numbers = [value for value in accepted if type(value) is int]
            if texts:
                chosen[place] = min(texts, key=len)
            elif numbers and argument.default is REQUIRED:
                chosen[place] = min(numbers)
        return tuple(chosen)

    def message(self, sample, rng):
        """A message of the kind of `sample`, with other values in some of its fields."""
        changed = {name: rng.choice(self._fields(sample, name)) for name in sample._fields if rng.random() < 0.5}
        return sample._replace(**changed)

    def _fields(self, sample, name):
        """The values with which the decoder takes the message."""
        key = (type(sample), name)
        found = self._of_field.get(key)
        if found is None:
            found = self._of_field[key] = [value for value in self.pool if _decodes(sample._replace(**{name: value}))]
        return found


def _decodes(message):
    try:
        peer.unpack(peer.pack(HEADER, message))
    except codec.Malformed:
        return False
    return True
