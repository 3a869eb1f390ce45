type Signals = (AbortSignal | undefined)[];

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls a function when one of the signals is aborted, and returns a function that cancels this. Each signal gets only one
 * event listener, because Node.js warns about more than ten, and thousands of calls may share a signal.
 */
export function onAbort(signals: Readonly<Signals>, listener: () => void): () => void {
  for (const signal of signals) {
    if (signal?.aborted) listener();
    else if (signal) listenersOf(signal).add(listener);
  }
  return () => {
    for (const signal of signals) if (signal) listeners.get(signal)?.delete(listener);
  };
}

function listenersOf(signal: AbortSignal): Set<() => void> {
  const known = listeners.get(signal);
  if (known) return known;
  const all = new Set<() => void>();
  signal.addEventListener("abort", () => {
    for (const listener of all) listener();
  });
  listeners.set(signal, all);
  return all;
}

const LONGEST_TIMER_MS = 2 ** 31 - 1;

/** Waits for a promise. It resolves to undefined instead after some time, or as soon as one of the signals is aborted. */
export async function within<T>(promise: Promise<T>, ms: number, ...signals: Signals): Promise<{ value: T } | undefined> {
  const { promise: ended, resolve, reject } = Promise.withResolvers<{ value: T } | undefined>();
  const giveUp = () => {
    resolve(undefined);
  };
  const timer = setTimeout(giveUp, Math.max(0, Math.min(ms, LONGEST_TIMER_MS)));
  const stopListening = onAbort(signals, giveUp);
  promise.then((value) => {
    resolve({ value });
  }, reject);
  try {
    return await ended;
  } finally {
    clearTimeout(timer);
    stopListening();
  }
}

/** Waits for some time, and resolves to false as soon as one of the signals is aborted. */
export async function sleep(ms: number, ...signals: Signals): Promise<boolean> {
  const { promise, resolve }: PromiseWithResolvers<void> = Promise.withResolvers();
  const timer = setTimeout(resolve, Math.max(0, Math.min(ms, LONGEST_TIMER_MS)));
  const stopListening = onAbort(signals, resolve);
  await promise;
  clearTimeout(timer);
  stopListening();
  return !signals.some((signal) => signal?.aborted);
}
