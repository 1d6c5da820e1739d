// Frees a stream as soon as its consumer abandons it. Knows nothing of gRPC.
import { createScope } from "./waiting.js";

const dropped = new FinalizationRegistry<AbortController>((scope) => scope.abort());

/**
 * Returns a generator whose `return()` and `throw()` abort its signal. A plain one queues them behind a pending `next()`,
 * which an idle stream never completes. The signal also aborts if the generator is garbage collected.
 */
export function makeAbortable<T>(
  parent: AbortSignal | undefined,
  open: (signal: AbortSignal) => AsyncIterable<T>,
): AsyncGenerator<T> {
  const scope = createScope(parent);
  const generator = relay(open(scope.signal), scope, parent);
  for (const name of ["return", "throw"] as const) {
    const finish = generator[name].bind(generator);
    generator[name] = (value) => {
      scope.abort();
      return finish(value);
    };
  }
  dropped.register(generator, scope);
  return generator;
}

async function* relay<T>(items: AsyncIterable<T>, scope: AbortController, parent?: AbortSignal): AsyncGenerator<T> {
  try {
    yield* items;
  } catch (error) {
    if (error !== scope.signal.reason || parent?.aborted) throw error;
  } finally {
    scope.abort();
  }
}

/** Runs a generator up to its first item now, instead of when the loop begins. */
export function startEarly<T>(items: AsyncGenerator<T>, signal: AbortSignal): AsyncGenerator<T> {
  const first = items.next();
  first.catch(() => {}); // the loop gets the error
  return (async function* () {
    try {
      const { done, value } = await first;
      if (done || signal.aborted) return;
      yield value;
      yield* items;
    } finally {
      await items.return(undefined);
    }
  })();
}
