/**
 * Creates, updates and deletes an intention without replacing one that the user has not seen.
 *
 * The API has no check-and-set for a single intention, so each write follows a fresh read.
 */

import { ask, put, Refused, remove, v1 } from "./api";
import type { Intention } from "./types";

type Pair = Pick<Intention, "SourceName" | "DestinationName">;
/** What the form edits. */
export type IntentionFields = Pick<Intention, "Action" | "Permissions" | "Ports" | "PortPermissions" | "Description">;

const exactUrl = (dc: string, pair: Pair): string => v1(dc, ["connect", "intentions", "exact"], { source: pair.SourceName, destination: pair.DestinationName });

/** Equal for intentions that the form shows alike. */
const fingerprint = ({ Action, Permissions, Ports, PortPermissions, Description }: IntentionFields): string =>
  JSON.stringify([Action || "", Permissions ?? [], Ports ?? [], PortPermissions ?? [], Description ?? ""]);

async function read(dc: string, pair: Pair): Promise<Intention | undefined> {
  try {
    return (await ask<Intention>(exactUrl(dc, pair))).data;
  } catch (error) {
    if (error instanceof Refused && error.status === 404) return undefined;
    throw error;
  }
}

async function readUnchanged(dc: string, seen: Intention): Promise<Intention> {
  const current = await read(dc, seen);
  if (!current) throw new Error("Another client deleted this intention.");
  if (fingerprint(current) !== fingerprint(seen)) throw new Error("Another client modified this intention. Close the form and open it again.");
  return current;
}

export async function createIntention(dc: string, pair: Pair, fields: IntentionFields): Promise<void> {
  if (await read(dc, pair)) {
    throw new Error(`An intention from ${pair.SourceName} to ${pair.DestinationName} already exists. To change it, open it in the list.`);
  }

  // Unlike PUT, POST rejects a duplicate itself.
  await ask(v1(dc, ["connect", "intentions"]), { method: "POST", body: JSON.stringify({ SourceType: "consul", ...pair, ...fields }) });
}

export async function updateIntention(dc: string, seen: Intention, fields: IntentionFields): Promise<void> {
  if (fingerprint(fields) === fingerprint(seen)) return;

  const { Meta } = await readUnchanged(dc, seen);
  await put(exactUrl(dc, seen), JSON.stringify({ SourceType: "consul", ...fields, Meta: Meta ?? undefined }));
}

export async function deleteIntention(dc: string, seen: Intention): Promise<void> {
  await readUnchanged(dc, seen);
  await remove(exactUrl(dc, seen));
}
