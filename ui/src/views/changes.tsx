/** All changes, with the filters of `lictor changes`. */

import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { ask, v1 } from "../api";
import { SelectField, TextField } from "../forms/fields";
import { undotted } from "../namespaces";
import { Problem } from "../parts";
import { setQueryParameter } from "../query-string";
import { type Change, ChangeTable, useRefresh } from "./change-table";

interface Page {
  Changes: Change[];
  More: boolean;
  Recording: boolean;
}

const FILTERS = ["kind", "name", "namespace", "actor", "since", "until"] as const;
type Filters = Record<(typeof FILTERS)[number], string>;

const KINDS = {
  "": "All",
  "mesh-policy": "All but KV",
  "intention": "Intentions",
  "config": "Config entries",
  "kubernetes": "Kubernetes objects",
  "acl": "Access control",
  "ca": "CA",
  "peering": "Peerings",
  "snapshot": "Restores",
  "kv": "Key/Value",
};
const SHOWN = 100;
/** The most that the servers return. */
const SHOWN_MAX = 1000;

function filtersInAddress(): Filters {
  const parameters = new URLSearchParams(location.search);
  return Object.fromEntries(FILTERS.map((name) => [name, parameters.get(name) ?? ""])) as Filters;
}

function usePage(url: string): { page?: Page; problem?: Error } {
  const [loaded, setLoaded] = useState<{ url?: string; page?: Page; problem?: Error }>({});
  const round = useRefresh();

  useEffect(() => {
    const stop = new AbortController();
    ask<Page>(url, { signal: stop.signal }).then(
      ({ data }) => setLoaded({ url, page: data }),
      (problem: unknown) => {
        if (!stop.signal.aborted) setLoaded({ url, problem: problem as Error });
      },
    );
    return () => stop.abort();
  }, [url, round]);

  // The result of other filters would mislead.
  return loaded.url === url ? loaded : {};
}

export function Changes({ dc }: { dc: string }): JSX.Element {
  const [applied, setApplied] = useState(filtersInAddress);
  const [draft, setDraft] = useState(applied);
  const [limit, setLimit] = useState(SHOWN);
  const parameters = Object.fromEntries(Object.entries(applied).filter(([, value]) => value !== ""));
  // The name may as well be a key's or a policy's, so both spellings count.
  const meshName = undotted(applied.name) === applied.name ? "" : `&name=${encodeURIComponent(undotted(applied.name))}`;
  const { page, problem } = usePage(v1(dc, ["changes"], { ...parameters, limit: String(limit) }) + meshName);

  const apply = (event: Event): void => {
    event.preventDefault();
    for (const name of FILTERS) setQueryParameter(name, draft[name]);
    setApplied(draft);
  };
  const field = (name: keyof Filters): { value: string; onChange: (value: string) => void } => ({
    value: draft[name],
    onChange: (value) => setDraft((before) => ({ ...before, [name]: value })),
  });

  return (
    <>
      <header class="head">
        <h1>Changes</h1>
      </header>
      <form class="change-filters" onSubmit={apply}>
        <SelectField<string> label="Kind" options={KINDS} {...field("kind")} />
        <TextField label="Name" placeholder="orders.shop" {...field("name")} />
        <TextField label="Namespace" {...field("namespace")} />
        <TextField label="Actor" {...field("actor")} />
        <TextField label="Since" placeholder="2h" {...field("since")} />
        <TextField label="Until" placeholder="2026-01-31T12:00:00Z" {...field("until")} />
        <button class="main">Filter</button>
      </form>
      <Problem of={problem} />
      {!page && !problem && <p class="nothing">Loading…</p>}
      {page?.Recording === false && <p class="warning">Changes are not being recorded: every server needs enable_change_history.</p>}
      {page?.Changes.length === 0 && <p class="nothing">No changes. A token shows only those of the objects that it can read.</p>}
      {page && page.Changes.length > 0 && <ChangeTable changes={page.Changes} />}
      {page?.More && limit === SHOWN_MAX && <p class="aside">Earlier changes are left out: set Until.</p>}
      {page?.More && limit < SHOWN_MAX && (
        <button type="button" onClick={() => setLimit(SHOWN_MAX)}>
          Show earlier changes
        </button>
      )}
    </>
  );
}
