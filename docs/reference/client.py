"""A Multibeam client: the worked example for reference/protocol.md, with fixed headers and tokens as its only feature.

    python3 client.py alarm.fire 'chat.>'              prints the messages of topics and filters
    tail -f web.log | python3 client.py --publish log  publishes each line"""
import argparse, io, math, os, pathlib, random, select, socket, struct, sys, time

DATA, HEARTBEAT, ACK, _, HELLO, WELCOME, SUBSCRIBE, SUBSCRIBED, _, GAP, ERROR, GOAWAY, REJECT, BYE = range(14)
TOKEN, AUTHORIZED, UNSUBSCRIBED, BODY, FEATURE_TOKEN = 16, 17, 24, 25, 8
REASONS = ["", "overflow", "generation", "uncertain", "conflated", "expired"]
HEADER = struct.Struct(">HBBIIHH")  # magic, version, type, seq, ack_seq, window, length of the payload
UNIT, WINDOW = 10, 256  # the node may have 256 units of 2 ** 10 bytes in flight

def varints(*numbers):
    one = lambda n: bytes([n]) if n < 128 else bytes([n & 127 | 128]) + one(n >> 7)
    return b"".join(map(one, numbers))

def string(text):
    return varints(len(text.encode())) + text.encode()

def read_varints(payload, count):
    one = lambda byte: byte if byte < 128 else byte & 127 | one(payload.read(1)[0]) << 7
    return [one(payload.read(1)[0]) for _ in range(count)]

def read_string(payload):
    return payload.read(*read_varints(payload, 1)).decode()

class Client:
    def __init__(self, server, topics, publish, token_file):
        self.server, self.topics, self.named, self.retry_at, self.delay, self.refused = server, topics, [], 0, 0, 0
        self.target, self.lines = publish, open(0, "rb", buffering=0) if publish else None
        self.token = lambda: string(token_file.read_text().strip() if token_file else "")  # empty counts as none
        self.cursors = [{} for _ in topics]  # of each topic, by partition: the last position handled
        self.producer, self.number = os.urandom(16), 0  # new at each start: no file keeps the last message's number
        self.unanswered = {}  # by number: seq of the frame, body, and generation in which it was first sent

    def run(self):
        while True:
            try:
                self.connect(self.named.pop(0) if self.named else self.server)
                return self.serve() or self.refused > 0
            except OSError as error:  # connect again, after a delay that grows until a node sends WELCOME
                print("disconnected:", error, file=sys.stderr, flush=True)
                time.sleep(max(0 if self.named else self.retry_at - time.monotonic(), random.uniform(0, self.delay)))
                self.delay = min(2 * self.delay + 0.1, 15)

    def connect(self, server):
        self.socket = socket.create_connection(server.rsplit(":", 1), timeout=5)
        self.input, self.heard_at, self.interval, self.renew_at = b"", time.monotonic(), 5, math.inf
        self.seq, self.received, self.owed = 0, 0, 0  # last frame sent; last one received; credit to acknowledge
        self.requests, self.window, self.requests_max, self.channels, self.pieces = {}, 0, 0, {}, b""
        self.send(HELLO, varints(FEATURE_TOKEN, UNIT) + self.producer + string("client.py") + varints(0) + self.token())
        for subscription, (topic, cursor) in enumerate(zip(self.topics, self.cursors)):
            start = varints(2, *list(cursor.values())[0]) if cursor else varints(0)  # after the cursor, or new messages
            if cursor and ("*" in topic or ">" in topic):  # a filter has a position in each partition
                start = varints(4, len(cursor)) + b"".join(varints(part, *cursor[part], 0) for part in sorted(cursor))
            self.send(SUBSCRIBE, varints(subscription) + string(topic) + start)

    def send(self, kind, payload=b""):
        if kind in (DATA, SUBSCRIBE):
            self.seq += 1
            self.requests[self.seq] = 16 + len(payload)  # uses credit until the node acknowledges it
        # Each frame acknowledges everything received: it is printed, and so handled.
        self.socket.sendall(HEADER.pack(0x4D42, 1, kind, self.seq, self.received, WINDOW, len(payload)) + payload)
        self.owed, self.due_at = 0, time.monotonic() + self.interval * random.uniform(0.75, 1)

    def publish(self, number, body, generation, retry):
        self.unanswered[number] = self.seq + 1, body, generation  # before `send`, which can fail
        self.send(DATA, varints(retry, number) + string(self.target) + varints(generation) * retry + body)

    def serve(self):
        while self.topics or self.lines or self.unanswered:
            if time.monotonic() > self.heard_at + 3 * self.interval:
                raise ConnectionError("the node is silent")
            if self.owed >= (WINDOW << UNIT) / 4 or time.monotonic() >= self.due_at:
                self.send(ACK if self.owed else HEARTBEAT)
            if time.monotonic() >= self.renew_at:
                self.renew_at = math.inf  # until the next AUTHORIZED
                self.send(TOKEN, self.token())
            # Half of the window stays free, so that the next line fits unless it is very long.
            has_capacity = len(self.requests) < self.requests_max and sum(self.requests.values()) < self.window / 2
            ready = select.select([self.socket] + ([self.lines] if self.lines and has_capacity else []), [], [], 0.1)[0]
            if self.socket in ready:
                self.receive()
            if self.lines in ready and (line := self.lines.readline()):
                self.number += 1
                self.publish(self.number, line.rstrip(b"\n"), self.generation, retry=0)
            elif self.lines in ready:
                self.lines = None
        self.send(BYE, varints(0) + string("done"))

    def receive(self):
        if not (data := self.socket.recv(65536)):
            raise ConnectionError("the node closed the connection")
        self.input, self.heard_at = self.input + data, time.monotonic()
        while len(self.input) >= 16 + int.from_bytes(self.input[14:16], "big"):  # a header and its whole payload
            _, _, kind, seq, ack, window, length = HEADER.unpack(self.input[:16])
            self.handle(kind, io.BytesIO(self.input[16:16 + length]))
            self.input, self.window = self.input[16 + length:], window << UNIT
            if seq != self.received:  # a delivery or a gap
                self.received, self.owed = seq, self.owed + 16 + length
                self.due_at = min(self.due_at, self.heard_at + 0.5)
            self.requests = {seq: credit for seq, credit in self.requests.items() if seq > ack}
            self.unanswered = {number: sent for number, sent in self.unanswered.items() if sent[0] > ack}

    def handle(self, kind, payload):
        if kind == WELCOME:
            _, _, interval, self.generation, _, self.requests_max, _ = read_varints(payload, 7)
            self.interval, self.delay, self.retry_at = interval / 1000, 0, 0
            for number, (_, body, generation) in self.unanswered.items():
                self.publish(number, body, generation, retry=1)
        elif kind == AUTHORIZED:  # renew after 60 to 80 % of the remaining time; the token's topics are ignored here
            self.renew_at = time.monotonic() + read_varints(payload, 1)[0] / 1000 * random.uniform(0.6, 0.8)
        elif kind == SUBSCRIBED:
            subscription, parts = read_varints(payload, 2)
            for _ in range(parts):
                channel, partition, flags, *position = read_varints(payload, 8)[:5]
                self.channels[channel] = self.topics[subscription], self.cursors[subscription], partition
                if not flags & 2:  # else the node can't reach the partition, and sends SUBSCRIBED again
                    self.cursors[subscription].setdefault(partition, position)
        elif kind == DATA:
            channel, flags, generation, offset, distance, _time = read_varints(payload, 6)
            topic, cursor, partition = self.channels[channel]
            topic = read_string(payload) if flags & 2 else topic
            _sender, _headers = [flags & flag and payload.read(*read_varints(payload, 1)) for flag in (4, 8)]
            if [generation, offset - distance] > cursor[partition]:
                print(topic, "earlier messages were", "conflated" if flags & 1 else "lost without notice")
            cursor[partition] = [generation, offset]
            print(topic, f"{generation}:{offset}", (self.pieces + payload.read()).decode(errors="replace"), flush=True)
            self.owed, self.pieces = self.owed + len(self.pieces), b""
        elif kind == BODY:  # a piece of the next message
            self.pieces += payload.read()
        elif kind == GAP:
            channel, _, _, generation, offset, reason = read_varints(payload, 6)
            topic, cursor, partition = self.channels[channel]
            cursor[partition] = [generation, offset]
            print(topic, f"gap up to {generation}:{offset},", REASONS[reason], flush=True)
        elif kind in (ERROR, UNSUBSCRIBED):
            self.refused, code = self.refused + 1, read_varints(payload, 3 if kind == ERROR else 2)[1]
            print("refused:", code, read_string(payload), file=sys.stderr, flush=True)
        elif kind in (GOAWAY, REJECT):  # the node closes the connection then or later
            self.retry_at = time.monotonic() + read_varints(payload, 3 if kind == GOAWAY else 2)[-1] / 1000
            self.named = [read_string(payload) for _ in range(*read_varints(payload, 1))]
        elif kind == BYE:
            raise ConnectionError("BYE {}: {}".format(*read_varints(payload, 1), read_string(payload)))

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", default="127.0.0.1:7400")
    parser.add_argument("--publish", metavar="TOPIC")
    parser.add_argument("--token-file", type=pathlib.Path, help="is read for each connection and each renewal")
    parser.add_argument("topics", metavar="TOPIC", nargs="*")
    sys.exit(Client(**vars(parser.parse_args())).run())
