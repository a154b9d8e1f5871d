/** One edge as a row of a list. */

import type { Edge } from "./api";
import { flagText, fullName, type Summary } from "./summary";

export const Flags = ({ summary }: { summary: Summary }) => (
  <span class="flags">
    {summary.flags.map((it) => (
      <b key={it.flag.name} class={`flag-${it.flag.name}`}>
        {it.flag.symbol} {flagText(it)}
      </b>
    ))}
  </span>
);

export const edgeTitle = ({ Source, Destination }: Edge) => `${fullName(Source)} → ${fullName(Destination)}`;

export const EdgeRow = ({ edge, summary, open }: { edge: Edge; summary: Summary; open: () => void }) => (
  <button type="button" class="edge-row" onClick={open}>
    <span class="name">{edgeTitle(edge)}</span>
    <Flags summary={summary} />
    <span class="number">{summary.rate}</span>
    <span class="number aside">{summary.errors}</span>
    <span class="number aside">{summary.p95 && `p95 ${summary.p95}`}</span>
  </button>
);
