// Adds up the pages of a node's count, from the oldest entry to the newest.

/**
 * total: the number of matches so far. missing: those of them that are in no group.
 * nextId: the lowest id that has not been counted.
 */
export class Count {
  #scan
  total = 0
  missing = 0

  constructor(scan) {
    this.#scan = scan
  }

  get isComplete() {
    return this.nextId > this.#scan.lastId
  }
  get percentSearched() {
    return Math.floor((100 * (this.nextId - this.#scan.firstId)) / this.#scan.totalCount) || 0
  }

  /** Return the next page, which is not counted until it is passed to `add`. */
  async readPage(grouping, signal) {
    await this.#scan.open(signal)
    this.nextId ??= this.#scan.firstId
    return this.#scan.countPage(grouping, this.nextId, signal)
  }

  add({ total, missing, nextId }) {
    this.total += total
    this.missing += missing
    this.nextId = nextId
  }
}
