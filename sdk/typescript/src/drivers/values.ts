/**
 * Copies the arrays, plain objects and dates among the parameters of a statement. A driver reads them during the call,
 * so an application may reuse them at once. In a branch, the statement is sent later.
 */
export function copyValues<T>(value: T): T {
  if (Array.isArray(value)) return value.map(copyValues) as T;
  if (typeof value !== "object" || value === null) return value;

  const prototype = Object.getPrototypeOf(value);
  if (prototype === Date.prototype) return structuredClone(value);
  if (prototype !== Object.prototype || "toJSON" in value) return value;

  return Object.fromEntries(Object.entries(value).map(([key, member]) => [key, copyValues(member)])) as T;
}
