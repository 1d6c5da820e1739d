// Shortens member names for the ring, and keeps the part that tells similar names apart.

const MAX_LENGTH = 14;
const DISTINCT_LENGTH = 7; // characters kept from the part that differs

function commonPrefixLength(name, other = "") {
  let length = 0;
  while (length < name.length && name[length] === other[length]) length++;
  return length;
}

// `shared` is the number of leading characters that the name has in common with the most similar one.
function shorten(name, shared) {
  if (name.length <= MAX_LENGTH) return name;
  if (shared < MAX_LENGTH - 1) return `${name.slice(0, MAX_LENGTH - 1)}…`;
  const wordStart = name.slice(0, Math.min(shared, name.length - 1)).search(/[^-._]*$/);
  const start = Math.max(wordStart, shared + 1 - DISTINCT_LENGTH);
  const end = start + DISTINCT_LENGTH;
  const distinct = `…${name.slice(start, end)}${end < name.length ? "…" : ""}`;
  return name.slice(0, MAX_LENGTH - distinct.length) + distinct;
}

// Maps each name to a unique label, such as "checkout…x2k4p". Names stay whole if their labels would be equal.
export function shortenNames(names) {
  const sorted = [...names].sort();
  const labels = sorted.map((name, index) =>
    shorten(name, Math.max(commonPrefixLength(name, sorted[index - 1]), commonPrefixLength(name, sorted[index + 1]))));
  const counts = new Map();
  for (const label of labels) counts.set(label, (counts.get(label) ?? 0) + 1);
  return new Map(sorted.map((name, index) => [name, counts.get(labels[index]) > 1 ? name : labels[index]]));
}
