/** Options that JavaScript would silently ignore: a misspelled `ttl` would make a key permanent. */

/** All calls accept all of these, so that an application can pass one object to several calls. */
export const CALL_OPTIONS = new Set([
  ...["timeout", "signal", "receipt", "linearizable", "ttl", "requestId", "tags"],
  ...["separator", "keysOnly", "reverse", "nodes", "otherSite", "zone"],
]);

export const LOCK_OPTIONS = new Set(["ttl", "value", "wait", "signal"]);

export function checkOptionNames(options: object, known: ReadonlySet<string>): void {
  for (const name of Object.keys(options))
    if (!known.has(name))
      throw new TypeError(`the option ${name} is unknown; the options are ${[...known].join(", ")}`);
}
