const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls a function when one of the signals is aborted, and returns a function that cancels this. Each signal gets only one
 * event listener, because Node.js warns about more than ten, and thousands of calls may share a signal.
 */
export function onAbort(signals: readonly (AbortSignal | undefined)[], listener: () => void): () => void {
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

/** Waits for some time, and resolves to false as soon as one of the signals is aborted. */
export async function sleep(ms: number, ...signals: (AbortSignal | undefined)[]): Promise<boolean> {
  const { promise, resolve }: PromiseWithResolvers<void> = Promise.withResolvers();
  const timer = setTimeout(resolve, Math.max(0, Math.min(ms, LONGEST_TIMER_MS)));
  const stopListening = onAbort(signals, resolve);
  await promise;
  clearTimeout(timer);
  stopListening();
  return !signals.some((signal) => signal?.aborted);
}
