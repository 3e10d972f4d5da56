/** The position of a message in its partition. As a string and in JSON it is `GENERATION:OFFSET`. */
export class Position {
  constructor(
    /** Increases when the partition starts again without its messages, for example after a restart. */
    readonly generation: bigint,
    /** Counts the messages of the partition within one generation, starting at 1. */
    readonly offset: bigint,
  ) {}

  /** Whether this position comes after `other`. Only positions of the same partition can be compared. */
  isAfter(other: Position): boolean {
    return this.generation === other.generation
      ? this.offset > other.offset
      : this.generation > other.generation;
  }

  /** Returns `GENERATION:OFFSET`, which is also a cursor for the topic of the message. */
  toString(): string {
    return `${this.generation}:${this.offset}`;
  }

  /** Returns the same string as `toString`. */
  toJSON(): string {
    return this.toString();
  }
}

/** The name that applications see for the number of a partition: `SET/INDEX`. */
export function partitionName(number: number): string {
  return `${number >>> 16}/${number & 0xffff}`;
}

/** As {@link partitionName}, for a number that may have the lane of a group above the ten bits of its index. */
export function nameWithoutLane(number: number): string {
  return partitionName(number & ~0xfc00);
}

export function partitionNumber(name: string): number {
  const [topicClass, index] = name.split("/");
  return +topicClass! * 0x1_0000 + +index!;
}

/** The position before every generation. */
export const ORIGIN = new Position(0n, 0n);
