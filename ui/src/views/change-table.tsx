/** A table of changes, the newest first. */

import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { useNames } from "../names";
import type { Names } from "../namespaces";
import { AUDIT_SOURCE } from "../traffic/api";

interface Actor {
  AccessorID?: string;
  Identity?: string;
  Subject?: string;
  KubernetesUser?: string;
  SourceAddress?: string;
  TokenDescription?: string;
  ClaimedUser?: string;
}

export interface Change {
  Index: number;
  Time: string;
  Kind: string;
  Name: string;
  Namespace: string;
  Action: string;
  Actor: Actor;
  Differences: { Field: string; Old: string | null; New: string | null }[];
}

const FIELDS_SHOWN = 10;
/** The endpoint does not block. */
const REFRESH_MILLISECONDS = 5000;

/** A number that changes whenever the changes should be read again. */
export function useRefresh(): number {
  const [round, setRound] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => setRound((before) => (document.hidden ? before : before + 1)), REFRESH_MILLISECONDS);
    return () => clearInterval(timer);
  }, []);
  return round;
}

/** One line for each field. Audit mode is stored as a source, whose action says all. */
function describe(differences: Change["Differences"], { show }: Names): string[] {
  const ofAudit = `Sources[${AUDIT_SOURCE}].`;
  return differences.flatMap(({ Field, Old, New }) => {
    if (Field === `${ofAudit}Action`) return [New === "deny" ? "audit mode on" : "audit mode off"];
    const field = Field.replace(/^Sources\[([^\]]+)\]/, (_, source: string) => `Sources[${show(source)}]`);
    if (Old === null && New === null) return [field];
    return Field.startsWith(ofAudit) ? [] : [`${field}: ${Old ?? "none"} → ${New ?? "none"}`];
  });
}

function Lines({ of }: { of: (string | undefined)[] }): JSX.Element {
  return (
    <>
      {of.filter(Boolean).map((line, position) => (
        <div key={position} class="aside">
          {line}
        </div>
      ))}
    </>
  );
}

function Fields({ lines }: { lines: string[] }): JSX.Element {
  return (
    <>
      <Lines of={lines.slice(0, FIELDS_SHOWN)} />
      {lines.length > FIELDS_SHOWN && (
        <details>
          <summary class="aside">and {lines.length - FIELDS_SHOWN} more fields</summary>
          <Lines of={lines.slice(FIELDS_SHOWN)} />
        </details>
      )}
    </>
  );
}

/** What the servers have verified comes first. A claim is quoted and marked, so it cannot pass for that. */
function ActorCell({ actor }: { actor: Actor }): JSX.Element {
  const { AccessorID, Identity, Subject, KubernetesUser, SourceAddress, TokenDescription, ClaimedUser } = actor;
  const details = [
    KubernetesUser && Identity && `applied by ${Identity}`,
    Subject && `subject ${JSON.stringify(Subject)}`,
    TokenDescription && `unverified description ${JSON.stringify(TokenDescription)}`,
    ClaimedUser && `unverified user ${JSON.stringify(ClaimedUser)}`,
  ];

  return (
    <td title={[AccessorID, SourceAddress].filter(Boolean).join(" from ")}>
      {KubernetesUser ?? Identity ?? (AccessorID ? `token ${AccessorID}` : "anonymous")}
      <Lines of={details} />
    </td>
  );
}

export function ChangeTable({ changes }: { changes: Change[] }): JSX.Element {
  const names = useNames();
  return (
    <table class="changes" aria-label="Changes">
      <thead>
        <tr>
          <th>Time</th>
          <th>Actor</th>
          <th>Change</th>
        </tr>
      </thead>
      <tbody>
        {[...changes].reverse().map(({ Index, Time, Kind, Name, Namespace, Action, Actor, Differences }) => (
          <tr key={`${String(Index)} ${Name}`}>
            <td>{new Date(Time).toLocaleString()}</td>
            <ActorCell actor={Actor} />
            <td>
              {Action} {Kind} {/^service-|-gateway$/.test(Kind) ? names.show(Name) : Name}
              {Kind === "kubernetes" && Namespace && ` in ${Namespace}`}
              <Fields lines={describe(Differences, names)} />
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}
