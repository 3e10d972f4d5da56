// A line of a conformance script, or an output in the same form: words, then fields `name=value`.

import assert from "node:assert/strict";
import { Position } from "../../dist/wire/position.js";

export type Value = string | number | bigint | boolean | Position | undefined;

export class Line {
  constructor(
    readonly words: string[],
    readonly fields: [name: string, value: string][] = [],
  ) {}

  static parse(text: string): Line {
    const [words, ...rest] = text.trim().split(/ +([a-z_]+)=/);
    const line = new Line(words!.split(/ +/));
    for (let at = 0; at < rest.length; at += 2)
      line.fields.push([rest[at]!, rest[at + 1]!.replace(/^"|"$/g, "")]);
    return line;
  }

  /** An array gives a field for each item, and `undefined` none. */
  static of(words: string, ...groups: Record<string, Value | Value[]>[]): Line {
    const line = new Line(words.split(" "));
    for (const [name, values] of groups.flatMap((group) => Object.entries(group))) {
      for (const value of [values].flat()) {
        if (typeof value === "boolean") line.fields.push([name, value ? "yes" : "no"]);
        else if (value !== undefined) line.fields.push([name, String(value)]);
      }
    }
    return line;
  }

  /** The line without its first words. */
  skip(words: number): Line {
    return new Line(this.words.slice(words), this.fields);
  }

  /** Splits the fields into groups that each begin with the field `name`. */
  groups(name: string): Line[] {
    const groups: Line[] = [];
    for (const field of this.fields) {
      if (field[0] === name) groups.push(new Line([]));
      groups.at(-1)?.fields.push(field);
    }
    return groups;
  }

  all(name: string): string[] {
    return this.fields.filter((field) => field[0] === name).map((field) => field[1]);
  }

  field(name: string): string | undefined {
    return this.all(name)[0];
  }

  number(name: string): number | undefined {
    const value = this.field(name);
    return value === undefined ? value : Number(value);
  }

  flag(name: string, fallback = false): boolean {
    return (this.field(name) ?? (fallback ? "yes" : "no")) === "yes";
  }

  position(name: string): Position | undefined {
    const value = this.field(name);
    return value === undefined ? value : parsePosition(value);
  }

  /** The fields `header=NAME:VALUE`. */
  headers(): [name: string, value: string][] {
    return this.all("header").map((text) => /(.*?):(.*)/.exec(text)!.slice(1) as [string, string]);
  }

  body(): Uint8Array {
    return new TextEncoder().encode(this.field("body") ?? "x".repeat(this.number("size") ?? 0));
  }

  /** Compares the words, and the fields that this line names. */
  assertMatches(actual: Line | undefined): void {
    assert.ok(actual, "there is no such output");
    assert.deepEqual(actual.words, this.words, `got ${actual}`);
    for (const [name] of this.fields) {
      const expected = this.all(name).filter((value) => value !== "-");
      assert.deepEqual(actual.all(name), expected, `field ${name} differs in ${actual}`);
    }
  }

  toString(): string {
    return [...this.words, ...this.fields.map((field) => field.join("="))].join(" ");
  }
}

export function parsePosition(text: string): Position {
  const [generation, offset] = text.split(":").map(BigInt);
  return new Position(generation!, offset!);
}
