/** Sorts, counts and filters the rows of a list by health status. */

import { useState } from "preact/hooks";
import { setQueryParameter } from "./query-string";
import type { Status } from "./types";

/** A row is unknown if the token can read none of its instances. */
type Group = Status | "unknown";

/** In display order. */
const STATUSES: Group[] = ["critical", "warning", "passing", "unknown"];
const CAPTIONS: Record<Group, string> = { critical: "Critical", warning: "Warning", passing: "Passing", unknown: "Unknown" };

/**
 * Returns the rows to display, unhealthy first, and the filter buttons with their totals. `rows` and `statusOf` are undefined
 * while they are loading and after a failure. The selection is stored in `?status=`, as in Consul's UI.
 */
export function useHealthFilter<T>(rows: T[] | undefined, statusOf: ((row: T) => Status | undefined) | undefined) {
  const [selected, setSelected] = useState(() => STATUSES.find((status) => status === new URLSearchParams(location.search).get("status")));
  const groups: Record<Group, T[]> = { critical: [], warning: [], passing: [], unknown: [] };
  const isCounted = rows !== undefined && statusOf !== undefined;
  if (isCounted) for (const row of rows) groups[statusOf(row) ?? "unknown"].push(row);
  const offered = STATUSES.filter((status) => status !== "unknown" || status === selected || groups.unknown.length > 0);

  const button = (status: Group | undefined, caption: string, count: number | undefined) => (
    <button
      type="button"
      key={caption}
      aria-pressed={selected === status}
      onClick={() => {
        setQueryParameter("status", status ?? "");
        setSelected(status);
      }}
    >
      {caption} <b class={count ? status : undefined}>{count ?? "?"}</b>
    </button>
  );
  const buttons = (
    <div class="segments" role="group" aria-label="Health filter">
      {button(undefined, "All", rows?.length)}
      {offered.map((status) => button(status, CAPTIONS[status], isCounted ? groups[status].length : undefined))}
    </div>
  );
  const sorted = isCounted ? STATUSES.flatMap((status) => groups[status]) : (rows ?? []);
  return { rows: selected ? groups[selected] : sorted, buttons, isCounted };
}
