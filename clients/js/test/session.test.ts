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

test("pause grows only after all servers were tried", () => {
  run(new Runner("script server=a:1 server=b:1 server=c:1", () => 1 - Number.EPSILON, 15_000), [
    ...["dial a a:1", "drop a", "wait 300", "dial b b:1", "drop b", "wait 300"],
    ...["dial c c:1", "drop c", "wait 300", "dial d a:1", "drop d", "wait 900"],
    "dial e b:1",
  ]);
});

test("long outage does not delay the return from the next connection", () => {
  run(new Runner("script", () => 1 - Number.EPSILON, 15_000), [
    ...["dial a node:1", "drop a", "wait 300", "dial b node:1", "drop b", "wait 900"],
    ...["dial c node:1", "drop c", "wait 2700", "dial d node:1", "drop d", "wait 8100"],
    ...["connect e node:1", "drop e", "wait 2100"],
    "dial f node:1",
  ]);
});

test("token that has expired during an outage costs only a short pause", () => {
  run(new Runner("script token_function=yes", () => 1 - Number.EPSILON, 15_000), [
    ...["fetch", "token value=one"],
    ...["dial a node:1", "drop a", "wait 300", "dial b node:1", "drop b", "wait 900"],
    ...["dial c node:1", "drop c", "wait 2700", "dial d node:1", "drop d", "wait 8100"],
    ...["dial e node:1", "open e", "e > HELLO", "e < BYE code=602", "closed e"],
    ...["fetch", "token value=two", "wait 2100"],
    "dial f node:1",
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

test("pause of a redirect grows only after all servers were tried", () => {
  run(new Runner("script", () => 1 - Number.EPSILON, 2000), [
    ...["connect a node:1", "wait 10000", "a < GOAWAY reason=2 try=b:9"],
    ...["dial b b:9", "drop b", "wait 100", "dial c node:1", "drop c", "wait 300"],
    ...["dial d b:9", "drop d", "wait 100", "dial e node:1", "drop e", "wait 900"],
    "dial f b:9",
  ]);
});

test("long search for a node does not delay the next redirect", () => {
  run(new Runner("script", () => 1 - Number.EPSILON, 15_000), [
    ...["connect a node:1", "wait 10000", "a < GOAWAY reason=2"],
    ...["dial b node:1", "drop b", "wait 300", "dial c node:1", "drop c", "wait 900"],
    ...["dial d node:1", "drop d", "wait 2700", "connect e node:1", "a > BYE code=0", "closed a"],
    ...["e < GOAWAY reason=2", "wait 2100"],
    "dial f node:1",
  ]);
});

test("probe replaces a connection that does not answer within a second", () => {
  run(new Runner("script answer_pings=no", () => 0), [
    ...["connect a node:1", "wait 10000"],
    ...["probe", "a > PING", "wait 999", "a < HEARTBEAT", "wait 60000"],
    ...["probe", "a > PING", "wait 1100", "connect b node:1", "a > BYE code=0", "closed a"],
  ]);
});

test("probe shortens the wait for an earlier PING, and the pause of the search for another node", () => {
  run(new Runner("script answer_pings=no", () => 1 - Number.EPSILON, 2000), [
    ...["connect a node:1 heartbeat_ms=20000", "wait 15000", "a > PING"],
    ...["probe", "wait 1100", "dial b node:1", "drop b"],
    ...["probe", "dial c node:1", "probe", "wait 1000", "closed c"],
  ]);
});

test("probe ends the pauses before a connection and a token, but not a retry-after time", () => {
  run(new Runner("script token_function=yes", () => 1 - Number.EPSILON, 2000), [
    ...["fetch", "token error=offline", "probe", "fetch", "token value=one"],
    ...["dial a node:1", "drop a", "probe", "dial b node:1"],
    // An attempt that began on the previous network is given up early.
    ...["probe", "wait 1000", "closed b", "wait 300", "dial c node:1", "open c", "c > HELLO"],
    ...["c < REJECT code=400 retry_after_ms=5000", "closed c"],
    ...["probe", "reconnect", "wait 5000", "dial d node:1"],
  ]);
});

test("reconnect dials the same server at once and resumes", () => {
  run(new Runner("script server=node:1 server=node:2", () => 0), [
    ...["connect a node:1", "subscribe s", "a > SUBSCRIBE"],
    "a < SUBSCRIBED ack=1 subscription=1 channel=5 from=1:4",
    ...["reconnect", "a > BYE code=0", "closed a", "dial b node:1"],
    ...["reconnect", "closed b", "status failures=0", "connect c node:1", "c > SUBSCRIBE start=after 1:4"],
    ...["close", "c > BYE", "closed c", "reconnect", "probe", "wait 1000"],
  ]);
});
