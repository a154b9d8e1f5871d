/**
 * Creates, updates and deletes one ACL object.
 *
 * The API replaces the complete object on update and has no check-and-set. The editor therefore records only the changed
 * fields and applies them to a fresh read, which preserves fields that the form does not show and concurrent changes to others.
 * A concurrent change to an edited field fails the save.
 */

import { useState } from "preact/hooks";
import { ask, put, remove, v1 } from "../api";
import { useAnswer } from "../hooks";
import { stringifyExact } from "../json";
import { Delete, go, Link, Nothing, useDoing } from "../parts";
import { AclError } from "./error";
import { merge } from "./merge";
import type { AclResource } from "./resource";

/** Without `id`, the editor creates an object. */
export function AclEditor<T>({ dc, resource, id }: { dc: string; resource: AclResource<T>; id?: string }) {
  const { kind, endpoint, noun, Fields } = resource;
  const isNew = id === undefined;
  const url = v1(dc, isNew ? ["acl", endpoint] : ["acl", endpoint, id]);
  const { answer, problem: readError, refresh } = useAnswer<T>(isNew ? undefined : url);
  const stored = answer?.data;
  // From the first edit on, the form shows the version that the user began with.
  const [draft, setDraft] = useState<{ seen: Partial<T>; changes: Partial<T> }>();
  // Some fields hold unparsed input, so discarding remounts them.
  const [discards, setDiscards] = useState(0);
  const seen = draft?.seen ?? stored ?? resource.defaults;
  const edited = { ...seen, ...draft?.changes };
  const { problem: writeError, isBusy, run } = useDoing();
  const showList = () => go({ dc, view: { name: "acls", kind } });

  const toRequest = (object: Partial<T>): Record<string, unknown> => resource.toRequest?.(object) ?? object;
  const update = async () => {
    const request = toRequest(edited);
    const { data: current } = await ask<T | null>(url);
    if (!current) throw new Error(`Failed to save the ${noun}: it has been deleted.`);

    const { merged, isChanged, conflicts } = merge(toRequest(seen), request, toRequest(current));
    if (conflicts.length > 0) throw new Error(`Failed to save the ${noun}: another client modified ${conflicts.join(" and ")}. Discard your changes to see the current version.`);
    if (isChanged) await put(url, stringifyExact(merged));
    showList();
  };
  const create = async () => {
    const { data: saved } = await put<T>(url, stringifyExact(toRequest(edited)));
    // The next step after creating a token is to copy its secret.
    if (kind === "tokens") go({ dc, view: { name: "acl", kind, id: resource.id(saved) } });
    else showList();
  };
  const discard = async () => {
    await refresh();
    setDraft(undefined);
    setDiscards(discards + 1);
  };
  const submit = (event: Event) => {
    event.preventDefault();
    void run(isNew ? create : update);
  };

  return (
    <>
      <header class="head">
        <h1>{isNew ? `New ${noun}` : stored ? resource.name(stored) : id}</h1>
      </header>
      <AclError error={readError} permission="acl:read" />
      {isNew || stored ? (
        <form class="editor" onSubmit={submit}>
          <Fields
            key={discards}
            dc={dc}
            isNew={isNew}
            value={edited}
            onChange={(changed) => setDraft((previous) => ({ seen, changes: { ...previous?.changes, ...changed } }))}
          />
          <AclError error={writeError} permission="acl:write" />
          <div class="buttons">
            <button class="main" disabled={isBusy}>
              Save
            </button>
            {stored && draft && (
              <button type="button" disabled={isBusy} onClick={() => run(discard)}>
                Discard changes
              </button>
            )}
            <Link dc={dc} to={{ name: "acls", kind }} class="button">
              Cancel
            </Link>
            {stored && (
              <Delete
                label={`Delete ${noun}`}
                question={`Delete the ${noun} "${resource.name(stored)}"? ${resource.deleteWarning}`}
                work={() => remove(url).then(showList)}
              />
            )}
          </div>
        </form>
      ) : (
        <Nothing answer={answer} problem={readError}>
          The {noun} does not exist.
        </Nothing>
      )}
    </>
  );
}
