/** The description of one kind of ACL object, from which the list and the editor are rendered. */

import type { ComponentType } from "preact";

export const ACL_KINDS = ["tokens", "policies", "roles", "auth-methods"] as const;
export type AclKind = (typeof ACL_KINDS)[number];

export const ACL_TITLES: Record<AclKind, string> = {
  "tokens": "Tokens",
  "policies": "Policies",
  "roles": "Roles",
  "auth-methods": "Auth methods",
};

export interface FieldsProps<T> {
  dc: string;
  /** The stored object with the unsaved changes applied. */
  value: Partial<T>;
  isNew: boolean;
  onChange: (changes: Partial<T>) => void;
}

export interface AclResource<T> {
  /** The path segment of the list, in the API and in the UI. */
  kind: AclKind;
  /** The API path segment of a single object. */
  endpoint: string;
  noun: string;
  defaults: Partial<T>;
  /** What a deletion breaks, for the confirmation dialog. */
  deleteWarning: string;
  id: (object: T) => string;
  name: (object: T) => string;
  /** The secondary text and the badges of a list row. */
  summary: (object: T) => { detail?: string; badges: string[] };
  /** Converts the edited object to a request body. Throws if the input is invalid. */
  toRequest?: (object: Partial<T>) => Record<string, unknown>;
  Fields: ComponentType<FieldsProps<T>>;
}
