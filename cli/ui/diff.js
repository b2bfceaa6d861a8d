// Aligns two sequences of strings.
//
// Items that occur exactly once on both sides anchor the alignment (patience diff). The stretches between anchors are aligned with the
// algorithm of Myers, "An O(ND) Difference Algorithm and Its Variations". A stretch that needs more than EDITS_MAX edits counts as
// replaced, which bounds time and memory.

const EDITS_MAX = 2000;

// For each item of `after`, the index of the same item in `before`, or -1 if it is new. The indexes increase.
export function align(before, after) {
  const sources = new Int32Array(after.length).fill(-1);
  let start = 0, oldEnd = before.length, newEnd = after.length;
  for (; start < oldEnd && start < newEnd && before[start] === after[start]; start++) sources[start] = start;
  while (start < oldEnd && start < newEnd && before[oldEnd - 1] === after[newEnd - 1]) sources[--newEnd] = --oldEnd;
  const unique = anchors(before.slice(start, oldEnd), after.slice(start, newEnd)).map(([i, j]) => [start + i, start + j]);
  let oldAt = start, newAt = start;
  for (const [i, j] of [...unique, [oldEnd, newEnd]]) {
    shortestEdit(before.slice(oldAt, i), after.slice(newAt, j), (x, y) => sources[newAt + y] = oldAt + x);
    if (j < newEnd) sources[j] = i;
    [oldAt, newAt] = [i + 1, j + 1];
  }
  return sources;
}

// The longest increasing chain of index pairs whose item is unique on both sides.
function anchors(before, after) {
  const [old, fresh] = [before, after].map(items => items.reduce((seen, item, at) => seen.set(item, seen.has(item) ? -1 : at), new Map()));
  const tails = [];
  for (const [item, j] of fresh) {
    const i = old.get(item) ?? -1;
    if (i < 0 || j < 0) continue;
    let low = 0, high = tails.length;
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

// Calls `keep(x, y)` for the pairs a[x] === b[y] of a shortest edit script.
function shortestEdit(a, b, keep) {
  if (!a.length || !b.length) return;
  // rounds[d][k + d] is the furthest x on the diagonal k = x - y after d edits.
  const rounds = [], reach = (d, k) => rounds[d][k + d];
  const origin = (d, k) => k === -d || (k !== d && reach(d - 1, k - 1) < reach(d - 1, k + 1)) ? k + 1 : k - 1;
  const entry = (d, k) => !d ? 0 : origin(d, k) > k ? reach(d - 1, k + 1) : reach(d - 1, k - 1) + 1;
  for (let d = 0; d <= EDITS_MAX; d++) {
    rounds.push(new Int32Array(2 * d + 1));
    for (let k = -d; k <= d; k += 2) {
      let x = entry(d, k);
      while (x < a.length && x - k < b.length && a[x] === b[x - k]) x++;
      rounds[d][k + d] = x;
      if (x < a.length || x - k < b.length) continue;
      for (; d >= 0; d--) {
        for (let at = entry(d, k); at < reach(d, k); at++) keep(at, at - k);
        if (d) k = origin(d, k);
      }
      return;
    }
  }
}
