const MAX_TEXTS = 256;
const MAX_LENGTH = 1 << 20;

/** The texts of a branch's statements, which tell whether it may have reached stored code that notifies. */
export class SentTexts {
  /** Undefined once there are too many. */
  #texts?: Set<string> = new Set();
  #length = 0;

  add(text: string): void {
    if (!this.#texts || this.#texts.has(text)) return;
    this.#texts.add(text);
    this.#length += text.length;
    if (this.#texts.size > MAX_TEXTS || this.#length > MAX_LENGTH) this.#texts = undefined;
  }

  mayMatch(pattern: RegExp): boolean {
    return this.#texts?.values().some((text) => pattern.test(text)) ?? true;
  }
}
