/** The last changes of a service's intentions and config entries. */

import type { JSX } from "preact";
import { v1 } from "../api";
import { useOnce } from "../hooks";
import { Problem } from "../parts";
import { type Change, ChangeTable, useRefresh } from "./change-table";

const SHOWN = 20;

export function ServiceChanges({ dc, service }: { dc: string; service: string }): JSX.Element | null {
  const { data: page, problem } = useOnce<{ Changes: Change[] }>(v1(dc, ["changes"], { kind: "config", name: service, limit: String(SHOWN) }), useRefresh());
  if (problem) return <Problem of={problem} about="the changes" />;
  if (!page?.Changes.length) return null;

  return (
    <section>
      <h2>Changes</h2>
      <ChangeTable changes={page.Changes} />
    </section>
  );
}
