/** Says why traffic is missing, and which instances it avoids. */

import type { Table } from "./api";
import { fullName } from "./summary";

/** After an outage, every service may have a gap of its own. */
const GAPS_MAX = 3;

export const Gaps = ({ table }: { table: Table<unknown> | undefined }) =>
  table?.Gaps.length ? (
    <div class="notice caution" role="status">
      <p>
        <b>Partial data.</b> Some calls are missing: {table.Gaps.slice(0, GAPS_MAX).map(({ Message }) => Message.replace(/\.$/, "")).join("; ")}
        {table.Gaps.length > GAPS_MAX && `; and ${table.Gaps.length - GAPS_MAX} more`}.
      </p>
    </div>
  ) : null;

export const AvoidedInstances = ({ table }: { table: Table<unknown> | undefined }) =>
  table?.Avoided?.length ? (
    <div class="notice caution" role="status">
      {table.Avoided.map(({ Destination, Address, Node, Reason, Sources }) => (
        <p key={`${Destination.Service} ${Address} ${Reason}`}>
          Instance <b>{Node ? `${Node} (${Address})` : Address}</b> of {fullName(Destination)} is <b>{Reason}</b>, and avoided by {Sources.map(fullName).join(", ")}.
        </p>
      ))}
    </div>
  ) : null;

export const SwitchedOff = ({ reason }: { reason: string }) => (
  <div class="notice caution" role="status">
    <p>
      <b>Recent traffic is not available.</b> It is switched off, or the servers are older than this UI.
    </p>
    <p class="aside">{reason}</p>
  </div>
);
