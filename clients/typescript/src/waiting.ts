// Cancellation and wake-ups. Knows nothing of gRPC.

/** Wakes everything that waits for a change of some state. */
export class Changes {
  readonly #listeners = new Set<() => void>();

  /** Calls a function after every change, until the returned function is called. */
  listen(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  notify(): void {
    for (const listener of [...this.#listeners]) listener();
  }

  /** Resolves when a condition holds, a signal aborts or the milliseconds have passed, whichever comes first. */
  until(condition: () => unknown, signal?: AbortSignal, milliseconds?: number): Promise<void> {
    if (condition() || signal?.aborted) return Promise.resolve();
    return new Promise((resolve) => {
      const scope = signal && createScope(signal);
      const finish = () => {
        stopListening();
        clearTimeout(timer);
        scope?.abort();
        resolve();
      };
      const stopListening = this.listen(() => condition() && finish());
      const timer = milliseconds === undefined ? undefined : setTimeout(finish, milliseconds);
      scope?.signal.addEventListener("abort", finish);
    });
  }
}

/** Resolves after some milliseconds, or when a signal aborts. */
export function pause(milliseconds: number, signal?: AbortSignal): Promise<void> {
  return new Changes().until(() => false, signal, milliseconds);
}

/** The scopes of each signal. They share one listener, because Node.js warns of a leak at the eleventh. */
const children = new WeakMap<AbortSignal, Set<AbortController>>();

function abortChildren(this: AbortSignal): void {
  for (const scope of children.get(this) ?? []) scope.abort(this.reason);
}

/** A controller that also aborts with any of its parents. Abort it after the work, which removes its listeners. */
export function createScope(...parents: (AbortSignal | undefined)[]): AbortController {
  const scope = new AbortController();
  for (const parent of parents) {
    if (!parent) continue;
    if (parent.aborted) scope.abort(parent.reason);
    if (scope.signal.aborted) break;
    const siblings = children.getOrInsertComputed(parent, () => new Set()).add(scope);
    parent.addEventListener("abort", abortChildren);
    scope.signal.addEventListener("abort", () => {
      siblings.delete(scope);
      if (!siblings.size) parent.removeEventListener("abort", abortChildren);
    });
  }
  return scope;
}

/** Milliseconds to wait after some failures. The jitter keeps the clients of a failed node from arriving together. */
export function computeBackoff(failures: number, limit = 1_000): number {
  return Math.min(50 * 2 ** failures, limit) * (0.5 + Math.random() / 2);
}
