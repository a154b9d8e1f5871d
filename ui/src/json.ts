/** JSON whose 64-bit integers are exact. `JSON.parse` rounds those above 2^53, such as the flags of a lock. */

import { isInteger, parse, stringify } from "lossless-json";

const exactNumber = (digits: string): number | bigint => (isInteger(digits) && !Number.isSafeInteger(Number(digits)) ? BigInt(digits) : Number(digits));

/** Like `JSON.parse`, but an integer that a `number` cannot hold becomes a `bigint`. */
export function parseExact(json: string): unknown {
  // The built-in parser is much faster, and exact up to 15 digits.
  return /\d{16}/.test(json) ? parse(json, null, exactNumber) : JSON.parse(json);
}

/** Like `JSON.stringify`, but accepts a `bigint`. Returns an empty string for `undefined`. */
export const stringifyExact = (value: unknown, indent?: number): string => stringify(value, undefined, indent) ?? "";
