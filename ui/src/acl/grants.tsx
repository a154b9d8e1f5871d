/** The policies and identities that grant permissions to a token or a role. */

import { v1 } from "../api";
import { CheckboxField } from "../forms/fields";
import { useOnce } from "../hooks";
import { Chips, Problem } from "../parts";
import type { FieldsProps } from "./resource";

export interface AclLink {
  ID: string;
  Name: string;
}

interface TemplatedPolicy {
  TemplateName: string;
  TemplateVariables?: { Name: string };
}

export interface Grants {
  Policies?: AclLink[];
  ServiceIdentities?: { ServiceName: string; Datacenters?: string[] }[];
  NodeIdentities?: { NodeName: string; Datacenter: string }[];
  TemplatedPolicies?: TemplatedPolicy[];
}

const templateLabel = ({ TemplateName, TemplateVariables }: TemplatedPolicy) =>
  TemplateVariables ? `${TemplateName}: ${TemplateVariables.Name}` : TemplateName;

export const grantBadges = (grants: Grants): string[] => [
  ...(grants.Policies ?? []).map((policy) => policy.Name),
  ...(grants.ServiceIdentities ?? []).map((identity) => `service: ${identity.ServiceName}`),
  ...(grants.NodeIdentities ?? []).map((identity) => `node: ${identity.NodeName}`),
  ...(grants.TemplatedPolicies ?? []).map(templateLabel),
];

export function GrantFields({ dc, value, onChange }: FieldsProps<Grants>) {
  return (
    <>
      <LinkPicker dc={dc} kind="policies" legend="Policies" value={value.Policies} onChange={(Policies) => onChange({ Policies })} />
      <IdentityList
        noun="Service"
        value={value.ServiceIdentities}
        empty={{ ServiceName: "" }}
        onChange={(ServiceIdentities) => onChange({ ServiceIdentities })}
        name={(identity) => identity.ServiceName}
        rename={(identity, ServiceName) => ({ ...identity, ServiceName })}
        datacenters={(identity) => identity.Datacenters?.join(", ") || "all datacenters"}
      />
      <IdentityList
        noun="Node"
        value={value.NodeIdentities}
        empty={{ NodeName: "", Datacenter: dc }}
        onChange={(NodeIdentities) => onChange({ NodeIdentities })}
        name={(identity) => identity.NodeName}
        rename={(identity, NodeName) => ({ ...identity, NodeName })}
        datacenters={(identity) => identity.Datacenter}
      />
      {value.TemplatedPolicies && (
        <p>
          Templated policies <Chips of={value.TemplatedPolicies.map(templateLabel)} />
        </p>
      )}
    </>
  );
}

interface LinkPickerProps {
  dc: string;
  kind: "policies" | "roles";
  legend: string;
  value: AclLink[] | undefined;
  onChange: (links: AclLink[]) => void;
}

export function LinkPicker({ dc, kind, legend, value: linked = [], onChange }: LinkPickerProps) {
  const { data, problem } = useOnce<AclLink[]>(v1(dc, ["acl", kind]), undefined);
  const available = data ?? linked;
  const toggle = ({ ID, Name }: AclLink, isLinked: boolean) =>
    onChange(isLinked ? [...linked, { ID, Name }] : linked.filter((link) => link.ID !== ID));
  return (
    <fieldset class="picker">
      <legend>{legend}</legend>
      <Problem of={problem} about={`the ${kind}`} />
      {data?.length === 0 && <span class="aside">None available.</span>}
      {[...available]
        .sort((a, b) => a.Name.localeCompare(b.Name))
        .map((option) => (
          <CheckboxField
            key={option.ID}
            label={option.Name}
            value={linked.some((link) => link.ID === option.ID)}
            onChange={(isLinked) => toggle(option, isLinked)}
          />
        ))}
    </fieldset>
  );
}

interface IdentityListProps<T> {
  noun: "Service" | "Node";
  value: T[] | undefined;
  empty: T;
  onChange: (identities: T[]) => void;
  name: (identity: T) => string;
  rename: (identity: T, name: string) => T;
  datacenters: (identity: T) => string;
}

/** One row per identity, so that editing a name cannot widen the identity's datacenter scope. */
function IdentityList<T>({ noun, value: identities = [], empty, onChange, name, rename, datacenters }: IdentityListProps<T>) {
  return (
    <fieldset class="stack">
      <legend>{noun} identities</legend>
      {identities.map((identity, index) => (
        <div class="inline" key={index}>
          <input
            required
            aria-label={`${noun} name`}
            spellcheck={false}
            value={name(identity)}
            onInput={({ currentTarget }) => onChange(identities.map((other, at) => (at === index ? rename(other, currentTarget.value) : other)))}
          />
          <span class="aside">in {datacenters(identity)}</span>
          <button type="button" onClick={() => onChange(identities.filter((_, at) => at !== index))}>
            Remove
          </button>
        </div>
      ))}
      <button type="button" onClick={() => onChange([...identities, empty])}>
        Add {noun.toLowerCase()} identity
      </button>
    </fieldset>
  );
}
