"""Extends participant.py by an HTTP API whose calls join interactive transactions."""
import argparse, dataclasses, hashlib, http.server, json, re, secrets, sys, threading, time
import participant
from concordat.v1 import participant_pb2, types_pb2
from participant import Abort

Reason = types_pb2.Reason
MAX_AGE, TAKEOVER_GRACE = 300, 10  # in seconds (H6, H7)

@dataclasses.dataclass
class OpenBranch:
    """Work that exists only in memory. It locks its keys, so Prepare can compute the same values again."""
    run: str
    opened: float
    expires: float = 0
    ops: list = dataclasses.field(default_factory=list)
    checksum: int = 0

class Service(participant.Participant):
    def __init__(self, endpoint, *args):
        super().__init__(*args)
        self.owner = hashlib.sha256(endpoint.encode()).hexdigest()[:8]
        self.open, self.voted = {}, {}  # by id: the OpenBranch; the time of a recent vote. self.lock guards both.
        self.preparing = None  # the id that prepare() is working on

    def receipt(self, count, checksum):
        return f"{self.name}={self.owner}.{count}.{checksum % 2**64:016x}"

    def expire(self):
        now = time.monotonic()
        self.open = {id: branch for id, branch in self.open.items() if now < branch.expires}
        self.voted = {id: at for id, at in self.voted.items() if now < at + TAKEOVER_GRACE}

    def execute(self, id, payload):
        """Participant.work, which also respects the locks of other open branches."""
        effects, result = super().work(payload)
        keys = json.loads(effects)
        if any(op["key"] in keys for other, branch in self.open.items() if other != id for op in branch.ops):
            raise Abort(Reason.CONFLICT, "an open branch has locked the key")
        return effects, result

    def add(self, id, run, idle_timeout, key, delta):
        """One operation. Returns the counter's new value and the receipt. A failure changes nothing (H2)."""
        with self.lock:
            self.expire()
            branch = self.open.get(id, OpenBranch(run, time.monotonic()))
            known = self.rows("SELECT 1 FROM held WHERE id = ? UNION SELECT 1 FROM ended WHERE id = ?", id, id)
            if known or branch.run != run:  # H4, H5
                raise Abort(Reason.CONFLICT, "the id is in use")
            ops = branch.ops + [{"op": "add", "key": key, "delta": delta, "min": 0}]
            effects, _ = self.execute(id, json.dumps({"ops": ops}))
            operation = secrets.randbits(64)
            branch.ops, branch.checksum = ops, branch.checksum + operation
            branch.expires = min(time.monotonic() + idle_timeout, branch.opened + MAX_AGE)
            self.open[id] = branch
            return json.loads(effects)[key], self.receipt(1, operation)

    def prepare(self, id, *args):
        self.preparing = id
        return super().prepare(id, *args)

    def work(self, payload):
        self.expire()
        if not payload.startswith(b"concordat-receipt:"):
            return self.execute(None, payload)
        branch = self.open.pop(self.preparing, None)  # no later call, timeout or Release reaches it (H5, H6)
        if not branch or payload != b"concordat-receipt:" + self.receipt(len(branch.ops), branch.checksum).encode():
            raise Abort(Reason.LOST, "the open branch has ended, or does not match the receipts")  # H1
        self.voted[self.preparing] = time.monotonic()
        return self.execute(None, json.dumps({"ops": branch.ops}))

    def settle(self, id, *args):
        self.open.pop(id, None)  # a Rollback may come instead of the Prepare
        return super().settle(id, *args)

    def outcomes(self, refs, finished):
        """Ignores an early ABORT: after a failover, the repeated Submit takes the branch over (H7)."""
        with self.lock:
            self.expire()
        answers = super().outcomes(refs, finished)
        return (o for o in answers if finished or o.answer != o.ABORT or o.branch.id not in self.voted)

    def Release(self, request, context):
        with self.write(context):
            if request.id in self.open and self.open[request.id].run == request.run:
                del self.open[request.id]
        return participant_pb2.ReleaseBranchResponse()

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        """Takes {"key": "bolts", "delta": -2} and returns the new value, which must not be negative."""
        transaction = re.fullmatch("([A-Za-z0-9._-]{1,48})/([A-Za-z0-9]{8,32})",
                                   self.headers.get("concordat-transaction", ""))
        idle = re.search("idle-timeout-ms=([0-9]{1,5})", self.headers.get("concordat-options", ""))
        try:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            key, delta = str(body["key"]), body["delta"]
        except (ValueError, TypeError, KeyError):
            return self.respond(400, 'the body must be like {"key": "bolts", "delta": -2}', "none")
        if not transaction:
            return self.respond(400, "the call needs the header concordat-transaction: ID/RUN", "none")
        try:
            idle_timeout = min(int(idle[1]) / 1000, 60) if idle else 10
            self.respond(200, *self.server.service.add(*transaction.groups(), idle_timeout, key, delta))
        except Abort as e:
            self.respond(409, e.args[1], "conflict" if e.args[0] == Reason.CONFLICT else "none")

    def respond(self, status, value, receipt):
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("concordat-receipt", receipt)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

def main():
    flags = argparse.ArgumentParser(description=__doc__, epilog="All flags of participant.py also apply.")
    flags.add_argument("--http", default="127.0.0.1:7401", help="the address of the HTTP API")
    flags.add_argument("--listen", default="127.0.0.1:7301", help="the registered address of the participant")
    args, others = flags.parse_known_args()
    sys.argv[1:] = ["--listen", args.listen, *others]
    host, port = args.http.rsplit(":", 1)
    server = http.server.ThreadingHTTPServer((host, int(port)), Handler)

    def start(*participant_args):
        server.service = Service(args.listen, *participant_args)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.service

    participant.main(start)

if __name__ == "__main__": main()
