// A ticket says how far a service has come in a holding run: NAME@HOLDER.STEP, NAME@busy or NAME@done.

/** The part after the `@`, by the name of the service. */
export type Tickets = Map<string, string>;

/** The service is waiting for a call of its own. */
export const BUSY = "busy";
/** The service has prepared its branches. */
export const DONE = "done";
export const MAX_TICKETS = 32;

export const isServiceName = (name: string) => /^[\w.-]{1,64}$/.test(name);

/** Returns the HOLDER of HOLDER.STEP, and undefined for any other ticket. */
export function holderOf(ticket = ""): string | undefined {
  return /^([A-Za-z0-9]{16})\.[A-Za-z0-9]{16}$/.exec(ticket)?.[1];
}

export function formatTickets(tickets: Tickets): string {
  return [...tickets].map(([name, ticket]) => `${name}@${ticket}`).join("+");
}

/** Returns undefined if the list is malformed. */
export function parseTickets(list: string): Tickets | undefined {
  const tickets: Tickets = new Map();

  for (const item of list ? list.split("+") : []) {
    const [, name = "", ticket = ""] = /^(.*)@(.*)$/.exec(item) ?? [];
    const wellFormed = isServiceName(name) && (ticket === BUSY || ticket === DONE || holderOf(ticket));
    if (!wellFormed || tickets.has(name)) return undefined;
    tickets.set(name, ticket);
  }
  return tickets;
}
