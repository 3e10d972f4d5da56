/** Position of a message in its partition. As text and in JSON it is `generation:offset`. */
export class Position {
  constructor(
    readonly generation: bigint,
    readonly offset: bigint,
  ) {}

  isAfter(other: Position): boolean {
    return this.generation === other.generation
      ? this.offset > other.offset
      : this.generation > other.generation;
  }

  toString(): string {
    return `${this.generation}:${this.offset}`;
  }

  toJSON(): string {
    return this.toString();
  }
}

/** The position before every generation. */
export const ORIGIN = new Position(0n, 0n);
