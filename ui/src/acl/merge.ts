/** Applies the fields that a user edited to the current version of an object. */

import { stringifyExact } from "../json";

type Fields = Record<string, unknown>;

/** The API omits empty fields, and a form sets them. */
const canonical = (value: unknown): string => stringifyExact(value).replace(/^(null|false|""|\[\])$/, "");
const isSame = (one: unknown, other: unknown): boolean => canonical(one) === canonical(other);

export interface Merge {
  merged: Fields;
  /** Whether `merged` differs from the current version. */
  isChanged: boolean;
  /** The edited fields that another client has changed too. */
  conflicts: string[];
}

/** `seen` is the version from which the user made `edited`. */
export function merge(seen: Fields, edited: Fields, current: Fields): Merge {
  const names = Object.keys(edited).filter((name) => !isSame(edited[name], seen[name]) && !isSame(edited[name], current[name]));
  return {
    merged: { ...current, ...Object.fromEntries(names.map((name) => [name, edited[name]])) },
    isChanged: names.length > 0,
    conflicts: names.filter((name) => !isSame(seen[name], current[name])),
  };
}
