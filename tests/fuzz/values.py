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

FUZZ_PREFIX = "/fuzz"
"""The fuzzer's own keys are below it."""

_INTEGERS = [edge + step for edge in (0, 1 << 8, 1 << 16, 1 << 31, 1 << 32, limits.MAX_INTEGER, 1 << 63)
             for step in (-1, 0, 1)]  # fmt: skip
_TEXTS = ["", "/", FUZZ_PREFIX, f"{FUZZ_PREFIX}/a", f"{FUZZ_PREFIX}/b/c", f"{FUZZ_PREFIX}/\0", f"{FUZZ_PREFIX}/é\N{GRINNING FACE}", "\U0010ffff", "127.0.0.1:1",
          FUZZ_PREFIX.ljust(limits.MAX_KEY_BYTES, "k"), "k" * (limits.MAX_KEY_BYTES + 1)]  # fmt: skip
_BYTES = [b"", b"v", bytes(32), bytes(65_536)]
_LARGE_VALUE = bytes(limits.REQUEST_BYTES - 1_000)
TXN_PART_SIZES = (0, 1, 2, 5, limits.MAX_STEPS)
"""Of the parts of a transaction."""


def _string_constants(module):
    """The texts that a module defines: kinds of members, actions, levels of consistency."""
    for value in vars(module).values():
        if isinstance(value, tuple):
            yield from (item for item in value if isinstance(item, str))
        elif isinstance(value, str) and len(value) < 20:
            yield value


def _build_pool():
    samples = chain(*(sample_arguments for sample_arguments, _ in REQUESTS.values()), *PEER)
    words = chain(*map(_string_constants, (arguments, client, entry, transactions)))
    lists = [
        (FUZZ_PREFIX,) * limits.MAX_PREFIXES,
        ("",) * (limits.MAX_PREFIXES + 1),
        ((1, 0),) * limits.MAX_EXPIRED_LEASES,
        (),
    ]
    candidates = [None, True, False, 0.5, *_INTEGERS, *_TEXTS, *_BYTES, *words, *lists, *samples]
    # Compared by their bytes, since 1 equals True.
    return list({codec.pack(value): value for value in candidates}.values())


POOL = _build_pool()


def _is_accepted(check, value):
    try:
        check("", value)
    except Rejected:
        return False
    return True


class ValueGenerator:
    """Chooses from the pool. `cluster_info`: numbers of the cluster under attack, such as its ids, term and revision.

    `allow_large`: whether values may be nearly as large as a request.
    """

    def __init__(self, cluster_info=(), allow_large=True):
        self.pool = [*POOL, *cluster_info, *([_LARGE_VALUE] if allow_large else [])]
        self._accepted_cache = {}
        self._builders = {
            transactions.check_conditions: self._conditions,
            transactions.check_branch: self._steps,
            transactions.check_read_only_branch: self._reads,
        }
        self._field_cache = {}

    def accepted_values(self, check):
        """The values that an argument may have."""
        values = self._accepted_cache.get(check)
        if values is None:
            values = self._accepted_cache[check] = [value for value in self.pool if _is_accepted(check, value)]
            assert values, f"no candidate passes {check.__name__}: give the operation a sample in wire_samples.py"
        return values

    def valid_arguments(self, declarations, rng):
        """Arguments that an operation accepts; the last optional ones may be left out."""
        required_count = sum(argument.default is REQUIRED for argument in declarations)
        argument_count = rng.randint(required_count, len(declarations))
        return tuple([self._choose(argument.check, rng) for argument in declarations[:argument_count]])

    def _choose(self, check, rng):
        builder = self._builders.get(check)
        return rng.choice(self.accepted_values(check)) if builder is None else builder(rng)

    def _conditions(self, rng):
        """Some conditions, or as many as there may be."""
        conditions = []
        for field in rng.choices(list(transactions.FIELDS), k=rng.choice(TXN_PART_SIZES)):
            key_check = arguments.check_prefix if field == transactions.EMPTY else arguments.check_key
            condition = field, self._choose(key_check, rng), self._choose(transactions.FIELDS[field], rng)
            if field not in (transactions.EXISTS, transactions.EMPTY) and rng.random() < 0.5:
                end = rng.choice((None, FUZZ_PREFIX, ""))
                condition = field, rng.choice(list(transactions.RELATIONS)), condition[1], end, condition[2]
            conditions.append(condition)
        return tuple(conditions)

    def _steps(self, rng):
        """Some steps, or as many as there may be.

        Half of the transactions repeat one read: no key may be written twice.
        """
        names, size = list(transactions.STEPS), rng.choice(TXN_PART_SIZES)
        if rng.random() < 0.5:
            return (self._step(rng.choice(("get", "range")), rng),) * size
        steps = ()
        if rng.random() < 0.1:
            steps = ((transactions.TXN, self._conditions(rng), (self._step("get", rng),), self._steps(rng)),)
            steps = steps if _is_accepted(transactions.check_branch, steps) else ()
        for name in rng.choices(names, k=size):
            extended = (*steps, self._step(name, rng))
            steps = extended if _is_accepted(transactions.check_branch, extended) else steps
        return steps

    def _reads(self, rng):
        """The steps of a transaction that writes nothing."""
        return tuple([self._step(name, rng) for name in rng.choices(("get", "range"), k=rng.choice(TXN_PART_SIZES))])

    def _step(self, name, rng):
        return name, *self.valid_arguments(transactions.STEPS[name].arguments, rng)

    def widest_arguments(self, declarations, rng):
        """As `valid_arguments`, for as much as possible: the shortest of all prefixes, the first of all revisions."""
        values = list(self.valid_arguments(declarations, rng))
        for position, argument in enumerate(declarations[: len(values)]):
            accepted = self.accepted_values(argument.check)
            texts = [value for value in accepted if isinstance(value, str)]
            numbers = [value for value in accepted if type(value) is int]
            if texts:
                values[position] = min(texts, key=len)
            elif numbers and argument.default is REQUIRED:
                values[position] = min(numbers)
        return tuple(values)

    def mutate_message(self, sample, rng):
        """A message of the kind of `sample`, with other values in some of its fields."""
        changed_fields = {
            name: rng.choice(self._decodable_values(sample, name)) for name in sample._fields if rng.random() < 0.5
        }
        return sample._replace(**changed_fields)

    def _decodable_values(self, sample, name):
        """The values with which the decoder takes the message."""
        key = (type(sample), name)
        values = self._field_cache.get(key)
        if values is None:
            values = self._field_cache[key] = [
                value for value in self.pool if _is_decodable(sample._replace(**{name: value}))
            ]
        return values


def _is_decodable(message):
    try:
        peer.unpack(peer.pack(HEADER, message))
    except codec.Malformed:
        return False
    return True
