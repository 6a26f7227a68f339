import { inspect, types } from "node:util";

/**
 * The parameters of a statement. A driver reads them during the call, so an application may reuse them at once. But in
 * a branch, the statement is sent later.
 *
 * So arrays, plain objects, dates and buffers are copied. An instance of a class cannot be copied faithfully, because
 * it may have private state. For those, a change is noticed instead.
 */
export class Values<T> {
  readonly copy: T;
  readonly #fingerprints = new Map<object, string>();

  constructor(values: T) {
    this.copy = this.#copyOf(values) as T;
  }

  get changed(): boolean {
    return [...this.#fingerprints].some(([value, before]) => fingerprint(value) !== before);
  }

  #copyOf(value: unknown): unknown {
    if (typeof value !== "object" || value === null) return value;
    if (Array.isArray(value)) return value.map((member) => this.#copyOf(member));
    if (Buffer.isBuffer(value)) return Buffer.from(value);
    if (types.isTypedArray(value)) return value.slice();

    const prototype = Object.getPrototypeOf(value);
    if (prototype === Date.prototype || prototype === DataView.prototype) return structuredClone(value);

    const isPlainData = prototype === Object.prototype && !SERIALIZERS.some((name) => Object.hasOwn(value, name));
    if (isPlainData)
      return Object.fromEntries(Object.entries(value).map(([key, member]) => [key, this.#copyOf(member)]));

    this.#fingerprints.set(value, fingerprint(value));
    return value;
  }
}

/** The methods by which pg and mysql2 turn an object into text. */
const SERIALIZERS = ["toPostgres", "toSqlString", "toJSON", "toString"];

function fingerprint(value: object): string {
  try {
    const own = Object(value).toPostgres?.(JSON.stringify) ?? Object(value).toSqlString?.();
    const members = value instanceof Map || value instanceof Set ? [...value] : value;
    return JSON.stringify(own ?? [members, value.toString?.()]);
  } catch {
    return inspect(value, { depth: 8, maxArrayLength: null, maxStringLength: null }); // it has a cycle or a bigint
  }
}
