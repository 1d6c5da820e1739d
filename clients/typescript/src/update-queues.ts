// Lets the updates of one client take turns for each key, so that they do not conflict with each other.
//
// The queue only saves attempts: the write's condition keeps an update correct. So all queued updates go ahead when a
// function takes long, because it may be waiting for one of them.
import { Changes } from "./waiting.js";

/** The milliseconds for which an update's function may hold up the queue. */
const MAX_FUNCTION_TIME = 1_000;

export class Turn {
  readonly #queues: Map<string, Set<Turn>>;
  readonly #key: string;
  readonly #queue: Set<Turn>;
  readonly #changes = new Changes();
  #isDue: boolean;
  #hasSeenWrite = false;
  /** The milliseconds behind functions that have thrown. They cause no conflict, so waiting for them saves nothing. */
  #wastedTime = 0;

  /** Joins a key's queue, until `leave`. */
  constructor(queues: Map<string, Set<Turn>>, key: string) {
    this.#queues = queues;
    this.#key = key;
    this.#queue = queues.get(key) ?? new Set();
    this.#isDue = !this.#queue.size;
    queues.set(key, this.#queue.add(this));
  }

  /**
   * Waits for the turn, or until half of the remaining time has passed without a write. While the updates ahead succeed,
   * another one would only conflict with them.
   */
  async wait(signal: AbortSignal | undefined, deadline: number): Promise<void> {
    do {
      this.#hasSeenWrite = false;
      await this.#changes.until(() => this.#isDue, signal, Math.max(deadline - Date.now(), 0) / 2);
      signal?.throwIfAborted();
    } while (!this.#isDue && this.#hasSeenWrite && Date.now() < deadline);
  }

  onWritten(): void {
    for (const turn of this.#queue) turn.#hasSeenWrite = true;
  }

  async runFunction<T>(run: () => T | Promise<T>): Promise<T> {
    const timer = setTimeout(() => this.#dissolveQueue(), MAX_FUNCTION_TIME);
    const start = performance.now();
    try {
      return await run();
    } catch (error) {
      const spent = performance.now() - start;
      for (const turn of this.#queue) turn.#wastedTime += spent;
      if (this.#wastedTime >= MAX_FUNCTION_TIME) this.#dissolveQueue();
      throw error;
    } finally {
      clearTimeout(timer);
    }
  }

  leave(): void {
    this.#queue.delete(this);
    const [next] = this.#queue;
    if (next) next.#begin();
    else this.#dissolveQueue();
  }

  #begin(): void {
    this.#isDue = true;
    this.#changes.notify();
  }

  #dissolveQueue(): void {
    if (this.#queues.get(this.#key) === this.#queue) this.#queues.delete(this.#key);
    for (const turn of this.#queue) turn.#begin();
    this.#queue.clear();
  }
}
