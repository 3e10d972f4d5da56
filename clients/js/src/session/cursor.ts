// Cursors: the position of a subscription. The text form is that of the Rust SDK.
//
//   1:42                 topic: after offset 42 of generation 1
//   0/3=1:42,0/4=1:7     filter: the same for each partition, as set/index=generation:offset

import type { Start } from "../wire/client-frames.js";
import { PARTITIONS_MAX } from "../wire/limits.js";
import { partitionName, Position } from "../wire/position.js";

/** Key of the only position of a topic. It stays valid when the topic moves to another partition. */
const ANY_PARTITION = -1;

type Keep = (partition: number) => boolean;

export class Cursor {
  readonly #positions: Map<number, Position>;

  constructor(positions: Iterable<[number, Position]>) {
    this.#positions = new Map(positions);
  }

  static ofTopic(position: Position): Cursor {
    return new Cursor([[ANY_PARTITION, position]]);
  }

  /** Returns `undefined` if the text is no cursor. */
  static parse(text: string): Cursor | undefined {
    const items = text.split(",");
    const positions = new Map<number, Position>();
    for (const item of items) {
      const [, topicClass, index, generation, offset] = /^(?:(\d+)\/(\d+)=)?(\d+):(\d+)$/.exec(item) ?? [];
      if (!generation || !offset) return;
      const position = new Position(BigInt(generation), BigInt(offset));
      if ((position.generation | position.offset) >> 64n) return;
      if (!topicClass || !index) return items.length === 1 ? Cursor.ofTopic(position) : undefined;
      if (+topicClass > 0xffff || +index > 0xffff) return;
      positions.set(+topicClass * 0x1_0000 + +index, position);
    }
    return positions.size === items.length && items.length <= PARTITIONS_MAX
      ? new Cursor(positions)
      : undefined;
  }

  /** The position of a topic; `undefined` for the cursor of a filter. */
  get position(): Position | undefined {
    return this.#positions.get(ANY_PARTITION);
  }

  positionIn(partition: number): Position | undefined {
    return this.position ?? this.#positions.get(partition);
  }

  advance(partition: number, to: Position): void {
    this.#positions.set(this.position ? ANY_PARTITION : partition, to);
  }

  /** Removes the other partitions of a filter. If none would remain, it removes nothing and returns false. */
  retain(keep: Keep): boolean {
    const removed = [...this.#positions.keys()].filter((partition) => !keep(partition));
    if (removed.length === this.#positions.size) return false;
    for (const partition of removed) this.#positions.delete(partition);
    return true;
  }

  /** Sorted by partition. */
  parts(): [number, Position][] {
    return [...this.#positions].sort(([one], [other]) => one - other);
  }

  clone(): Cursor {
    return new Cursor(this.#positions);
  }

  toStart(): Start {
    return this.position ?? this.parts();
  }

  toString(): string {
    const item = ([partition, at]: [number, Position]) => `${partitionName(partition)}=${at}`;
    return this.position?.toString() ?? this.parts().map(item).join();
  }
}
