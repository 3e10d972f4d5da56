// Behaviour of the session that the conformance scripts can't have: it depends on jitter, or is not shared.

import { test } from "node:test";
import { Runner } from "./support/runner.js";

function run(runner: Runner, steps: string[]): void {
  for (const step of steps) runner.step(step);
  runner.assertNoOutput();
}

test("backoff grows to its limit and is reset only after a stable connection", () => {
  run(new Runner("script", () => 1 - Number.EPSILON, 2000), [
    ...["dial a node:1", "drop a", "wait 300"],
    ...["dial b node:1", "drop b", "wait 900"],
    ...["connect c node:1", "wait 9999", "drop c", "wait 2000"],
    ...["connect d node:1", "wait 10000", "drop d", "wait 300"],
    "dial e node:1",
  ]);
});

test("subscription ends if a message stays unacknowledged while too many events follow", () => {
  // The limit is 65,536 + 1,024 / 8 events.
  const deliver = (name: string, count: number, generation: number) => [
    `${name} > SUBSCRIBE`,
    `${name} < SUBSCRIBED ack=1 subscription=1 channel=5 from=1:0`,
    `repeat 1..${count} ${name} < GAP channel=5 from=1:0 to=${generation}:$ reason=overflow`,
  ];
  run(new Runner("script window_bytes=1024", () => 0), [
    ...["connect a node:1", "subscribe s manual=yes", "a > SUBSCRIBE"],
    ...["a < SUBSCRIBED ack=1 subscription=1 channel=5 from=1:0", "a < DATA channel=5 position=1:1"],
    ...["next s subscribed", "next s message", "drop a", "wait 100"],
    ...["connect b node:1", ...deliver("b", 65_536, 2), "drop b", "wait 100"],
    ...["connect c node:1", ...deliver("c", 128, 3), "c > UNSUBSCRIBE"],
    ...["next s backlog", "acked s 1:0"],
  ]);
});
