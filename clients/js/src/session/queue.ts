/** First-in first-out queue. `Array.shift` copies a long array, so this one moves an index instead. */
export class Queue<Item> {
  #items: (Item | undefined)[] = [];
  #first = 0;

  get length(): number {
    return this.#items.length - this.#first;
  }

  at(index: number): Item | undefined {
    return index < 0 ? undefined : this.#items[this.#first + index];
  }

  push(item: Item): void {
    this.#items.push(item);
  }

  shift(): Item | undefined {
    if (this.length === 0) return;
    const item = this.#items[this.#first];
    this.#items[this.#first++] = undefined;
    if (this.#first >= Math.max(this.length, 64)) {
      this.#items = this.toArray();
      this.#first = 0;
    }
    return item;
  }

  toArray(): Item[] {
    return this.#items.slice(this.#first) as Item[];
  }
}
