"""Runs an interactive transaction over HTTP services, with only the standard library."""
import argparse, http.client, json, random, secrets, ssl, sys, time, urllib.error, urllib.request

RETRYABLE = {"conflict", "lost", "exhausted"}
NEVER_RETRY = {"missing-receipt", "broken"}  # work may have been committed separately
NETWORK_ERRORS = OSError, http.client.HTTPException

class Failed(Exception): """A call failed, or the transaction was rolled back."""
class UnknownOutcome(Exception): """The transaction may still commit. To learn its outcome, abort its id."""

def post(url, body, headers={}, tls=None, timeout=10):
    """Returns the status, headers and body of the response."""
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json", **headers})
    try:
        response = urllib.request.urlopen(request, timeout=timeout, context=tls)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.headers, response.read().decode()

class Run:
    """One execution of a transaction's function. It collects the receipts of its calls."""

    def __init__(self, id, priority):
        self.id, self.run, self.priority = id, secrets.token_hex(8), priority
        self.receipts, self.failures = [], set()

    def call(self, url, body):
        """Calls a service in the transaction and returns the body of its response."""
        headers = {"concordat-transaction": f"{self.id}/{self.run}", "concordat-options": f"priority={self.priority}"}
        status, headers, text = post(url, body, headers)
        elements = [e.strip() for value in headers.get_all("concordat-receipt", []) for e in value.split(",")]
        receipts = [e for e in elements if "=" in e]
        self.receipts += receipts
        self.failures |= set(elements) - set(receipts) - {"none"}
        if status >= 400:
            if receipts:  # the failed call has left work (H2)
                self.failures.add("rollback-only")
            raise Failed(f"{url}: {status} {text.strip()}")
        if not elements:  # H3
            self.failures.add("missing-receipt")
            raise Failed(f"{url} sent no receipt, so its work may have been committed separately")
        return text

class Client:
    def __init__(self, nodes, credentials=None, id_prefix=""):
        self.nodes, self.id_prefix = nodes, id_prefix
        self.tls = ssl.create_default_context(cafile=credentials)
        if credentials:
            self.tls.load_cert_chain(credentials)

    def transaction(self, function, timeout=30):
        """Calls function(run), commits, and returns its result. After a conflict it starts again (H9)."""
        priority, deadline, pause = time.time_ns() // 1000, time.monotonic() + timeout, 0.005
        while True:
            run = Run(self.id_prefix + secrets.token_hex(16), priority)
            try:
                result = function(run)
                self.commit(run, deadline)
                return result
            except UnknownOutcome:
                raise
            except Exception:
                self.release(run)
                if not run.failures & RETRYABLE or run.failures & NEVER_RETRY or time.monotonic() > deadline:
                    raise
            time.sleep(random.uniform(pause / 2, pause))
            pause = min(2 * pause, 1)

    def commit(self, run, deadline):
        """Submits the receipts. If a node fails, it repeats the same request at another one (P10)."""
        if run.failures:
            raise Failed("the run has failed: " + ", ".join(run.failures))
        first = True
        while run.receipts:
            status, text = self.send(random.choice(self.nodes), "", {"id": run.id, "receipts": run.receipts})
            if status == 200:
                response = json.loads(text)
                if response["outcome"] == "COMMIT":
                    return
                run.failures.add(response["reason"]["code"].lower())
                raise Failed(f"aborted: {response['reason']}")
            if first and status in (400, 401, 403):
                raise Failed(text)
            if time.monotonic() > deadline:
                raise UnknownOutcome(f"the outcome of {run.id} is unknown: {text}")
            first = False
            time.sleep(0.1)

    def release(self, run):
        """Frees the locks. If no node responds, they end at the idle timeout."""
        for node in self.nodes if run.receipts else []:
            if self.send(node, f"/{run.id}:release", {"run": run.run, "receipts": run.receipts})[0] == 200:
                return

    def send(self, node, path, body):
        try:
            status, _, text = post(f"{node}/v1/transactions{path}", body, tls=self.tls)
            return status, text
        except NETWORK_ERRORS as error:
            return None, str(error)

def main():
    flags = argparse.ArgumentParser(description="Adds to a counter at several services, at all of them or at none.")
    flags.add_argument("--nodes", required=True, help="comma-separated URLs of the nodes")
    flags.add_argument("--credentials", help="for https: a PEM file with certificate, key and CA")
    flags.add_argument("key")
    flags.add_argument("changes", nargs="+", metavar="URL=DELTA")
    args = flags.parse_args()

    def add(run):
        changes = (change.rsplit("=", 1) for change in args.changes)
        return [run.call(url, {"key": args.key, "delta": int(delta)}) for url, delta in changes]

    try:
        print("committed:", *Client(args.nodes.split(","), args.credentials).transaction(add))
    except (Failed, UnknownOutcome, *NETWORK_ERRORS) as error:
        sys.exit(str(error))

if __name__ == "__main__": main()
