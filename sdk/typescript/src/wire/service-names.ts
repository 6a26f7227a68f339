// A service that is down or hangs cannot send its name. So that reports call it the same in every failure, the process
// remembers which service has answered at each host (L14).

const MAX_HOSTS = 1000;

/** The name is "" if several services have answered at the host, as behind a gateway. */
const names = new Map<string, string>();

export function noteServiceName(host: string, name: string | undefined): void {
  if (!name) return;
  const earlier = names.get(host);
  if (earlier === undefined) {
    if (names.size < MAX_HOSTS) names.set(host, name);
  } else if (earlier !== name) {
    names.set(host, "");
  }
}

/** Returns the name of the only service that has answered at a host, or else the host. */
export function serviceAt(host: string): string {
  return names.get(host) || host;
}
