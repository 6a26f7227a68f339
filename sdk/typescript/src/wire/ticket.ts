// Formats and parses tickets. When a service keeps its database transaction open between calls (a hold), it returns a
// ticket, which the next call presents in order to continue that transaction.
//
// A ticket has the form NAME@HOLDER.STEP. NAME is the service, HOLDER is a random id for the process with the open
// connection, and STEP is a random id for the latest call. NAME@busy and NAME@done are special values, described below.

/** Maps each service name to the part of its ticket after the `@`. */
export type Tickets = Map<string, string>;

/** The service is waiting for one of its own outgoing calls, so its hold cannot accept another request. */
export const BUSY = "busy";
/** The service has prepared its branches. */
export const DONE = "done";
export const MAX_TICKETS = 32;

export const isServiceName = (name: string) => /^[\w.-]{1,64}$/.test(name);

/** Returns the HOLDER part of a HOLDER.STEP ticket, or undefined for any other ticket. */
export function holderOf(ticket = ""): string | undefined {
  return /^([A-Za-z0-9]{16})\.[A-Za-z0-9]{16}$/.exec(ticket)?.[1];
}

export function formatTickets(tickets: Tickets): string {
  return [...tickets].map(([name, ticket]) => `${name}@${ticket}`).join("+");
}

/** Parses a list of tickets. Returns undefined if it is malformed. */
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
