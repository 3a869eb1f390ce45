const REGISTERED_A_SECOND = 10;

/**
 * Chooses the readers that the nodes register from their start. No renewal can save a new reader whose program blocks the event
 * loop for seconds at once, as a report may. A program that begins many readers a second does not, and is spared the cost.
 */
export class Registrations {
  #since = -Infinity;
  #count = 0;

  take(): boolean {
    const now = performance.now();
    if (now - this.#since >= 1000) [this.#since, this.#count] = [now, 0];
    return ++this.#count <= REGISTERED_A_SECOND;
  }
}
