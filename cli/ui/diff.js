// Aligns two sequences of strings.
//
// Items that occur exactly once on both sides anchor the alignment (patience diff). The stretches between anchors are
// aligned with the algorithm of Myers, "An O(ND) Difference Algorithm and Its Variations". A stretch that needs more
// than MAX_EDITS edits counts as replaced, which bounds time and memory.

const MAX_EDITS = 2000;

// For each item of `after`, the index of the same item in `before`, or -1 if it is new. The indexes increase.
export function align(before, after) {
  const sources = new Int32Array(after.length).fill(-1);
  let start = 0,
    oldEnd = before.length,
    newEnd = after.length;
  for (; start < oldEnd && start < newEnd && before[start] === after[start]; start++) sources[start] = start;
  while (start < oldEnd && start < newEnd && before[oldEnd - 1] === after[newEnd - 1]) sources[--newEnd] = --oldEnd;
  const unique = anchors(before.slice(start, oldEnd), after.slice(start, newEnd)).map(([i, j]) => [
    start + i,
    start + j,
  ]);
  let oldStart = start,
    newStart = start;
  for (const [i, j] of [...unique, [oldEnd, newEnd]]) {
    shortestEdit(before.slice(oldStart, i), after.slice(newStart, j), (x, y) => (sources[newStart + y] = oldStart + x));
    if (j < newEnd) sources[j] = i;
    [oldStart, newStart] = [i + 1, j + 1];
  }
  return sources;
}

// The longest increasing chain of index pairs whose item is unique on both sides.
function anchors(before, after) {
  const [oldIndexes, newIndexes] = [before, after].map(items =>
    items.reduce((indexes, item, index) => indexes.set(item, indexes.has(item) ? -1 : index), new Map()),
  );
  const tails = [];
  for (const [item, j] of newIndexes) {
    const i = oldIndexes.get(item) ?? -1;
    if (i < 0 || j < 0) continue;
    let low = 0,
      high = tails.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (tails[middle].i < i) low = middle + 1;
      else high = middle;
    }
    tails[low] = {i, j, previous: tails[low - 1]};
  }
  const chain = [];
  for (let link = tails.at(-1); link; link = link.previous) chain.push([link.i, link.j]);
  return chain.reverse();
}

// Calls `onMatch(x, y)` for the pairs a[x] === b[y] of a shortest edit script.
function shortestEdit(a, b, onMatch) {
  if (!a.length || !b.length) return;
  // rounds[d][k + d] is the furthest x on the diagonal k = x - y after d edits.
  const rounds = [],
    furthestX = (d, k) => rounds[d][k + d];
  const previousDiagonal = (d, k) =>
    k === -d || (k !== d && furthestX(d - 1, k - 1) < furthestX(d - 1, k + 1)) ? k + 1 : k - 1;
  const startX = (d, k) =>
    !d ? 0 : previousDiagonal(d, k) > k ? furthestX(d - 1, k + 1) : furthestX(d - 1, k - 1) + 1;
  for (let d = 0; d <= MAX_EDITS; d++) {
    rounds.push(new Int32Array(2 * d + 1));
    for (let k = -d; k <= d; k += 2) {
      let x = startX(d, k);
      while (x < a.length && x - k < b.length && a[x] === b[x - k]) x++;
      rounds[d][k + d] = x;
      if (x < a.length || x - k < b.length) continue;
      for (; d >= 0; d--) {
        for (let index = startX(d, k); index < furthestX(d, k); index++) onMatch(index, index - k);
        if (d) k = previousDiagonal(d, k);
      }
      return;
    }
  }
}
