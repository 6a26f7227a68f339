import { inspect, types } from "node:util";

/**
 * A snapshot of a statement's parameters. A driver normally reads the parameters as soon as it is called, so the
 * application is free to modify them afterwards. In a branch, however, the statement is queued and reaches the driver
 * later.
 *
 * Arrays, plain objects, dates and buffers are therefore copied. Class instances may have private state and cannot be
 * copied reliably, so a fingerprint is recorded instead to detect later changes.
 */
export class Values<T> {
  readonly copy: T;
  readonly #fingerprints = new Map<object, string>();

  constructor(values: T) {
    this.copy = this.#copyOf(values) as T;
  }

  /** Whether the application has modified an uncopied parameter since the snapshot was taken. */
  get changed(): boolean {
    return [...this.#fingerprints].some(([value, before]) => fingerprint(value) !== before);
  }

  #copyOf(value: unknown, enclosing: readonly object[] = []): unknown {
    if (typeof value !== "object" || value === null) return value;
    if (enclosing.includes(value)) return value; // the driver decides what a cycle means
    if (Array.isArray(value)) {
      const path = [...enclosing, value];
      return value.map((member) => this.#copyOf(member, path));
    }
    if (Buffer.isBuffer(value)) return Buffer.from(value);
    if (types.isTypedArray(value)) return value.slice();

    const prototype = Object.getPrototypeOf(value);
    if (prototype === Date.prototype || prototype === DataView.prototype) return structuredClone(value);

    const isPlainData = prototype === Object.prototype && !SERIALIZERS.some((name) => Object.hasOwn(value, name));
    if (isPlainData) {
      const path = [...enclosing, value];
      return Object.fromEntries(Object.entries(value).map(([key, member]) => [key, this.#copyOf(member, path)]));
    }

    this.#fingerprints.set(value, fingerprint(value));
    return value;
  }
}

/** The methods that pg and mysql2 use to convert an object to text. */
const SERIALIZERS = ["toPostgres", "toSqlString", "toJSON", "toString"];

/** Serializes an object roughly as a driver would, so that two results differ if the object has changed. */
function fingerprint(value: object): string {
  try {
    const own = Object(value).toPostgres?.(JSON.stringify) ?? Object(value).toSqlString?.();
    const members = value instanceof Map || value instanceof Set ? [...value] : value;
    return JSON.stringify(own ?? [members, value.toString?.()]);
  } catch {
    // JSON.stringify throws on cycles and bigints.
    return inspect(value, { depth: 8, maxArrayLength: null, maxStringLength: null });
  }
}
