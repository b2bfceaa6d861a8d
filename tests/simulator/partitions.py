"""Partial partitions, in which no node is completely isolated. Each shape defines which nodes can reach each other."""


def ring_partition(ids):
    """Every node hears only those next to it in the ring of `ids`, on both sides, and with an odd rest whoever is
    opposite: each sees a majority, and no two the same one. The pairs, and how far away those are whom a node hears."""
    count, half = len(ids), len(ids) // 2
    distances = set(range(1, half // 2 + 1))
    if half % 2:
        # With seven nobody is opposite: one more on each side, since links are cut in both directions.
        distances.add(half if count % 2 == 0 else half // 2 + 1)
    pairs = {
        frozenset((ids[index], ids[(index + distance) % count])) for index in range(count) for distance in distances
    }
    return pairs, sorted(distances)


def bridge_partition(ids):
    """Two sides that only the first of `ids` hears both of. The pairs, and the sides."""
    bridge_node, *others = ids
    half = len(others) // 2
    sides = (others[:half], others[half:])
    pairs = {frozenset((a, b)) for side in sides for a in [bridge_node, *side] for b in side if a != b}
    return pairs, (sorted(sides[0]), sorted(sides[1]))
