/** The searchable list of one kind of ACL object. */

import { v1 } from "../api";
import { useAnswer, useSearch } from "../hooks";
import { matchesSearch } from "../namespaces";
import { Chips, Link, Nothing, Rows, Search } from "../parts";
import { AclError } from "./error";
import { ACL_TITLES, type AclResource } from "./resource";

export function AclList<T>({ dc, resource }: { dc: string; resource: AclResource<T> }) {
  const { kind, noun } = resource;
  const [query, setQuery] = useSearch();
  const { answer, data, problem } = useAnswer<T[]>(v1(dc, ["acl", kind]));
  const rows = (data ?? [])
    .map((object) => ({ id: resource.id(object), name: resource.name(object), ...resource.summary(object) }))
    .filter(({ id, name, detail, badges }) => matchesSearch([id, name, detail, ...badges].join("\n"), query))
    .sort((a, b) => a.name.localeCompare(b.name));
  return (
    <>
      <header class="head">
        <h1>{ACL_TITLES[kind]}</h1>
        {data && <Search words={query} set={setQuery} label="Search" />}
        {data && (
          <Link dc={dc} to={{ name: "new acl", kind }} class="button">
            New {noun}
          </Link>
        )}
      </header>
      <AclError error={problem} permission="acl:read" />
      {rows.length === 0 ? (
        <Nothing answer={answer} problem={problem}>
          {data?.length ? `No ${noun} matches the search.` : `No ${ACL_TITLES[kind].toLowerCase()} exist.`}
        </Nothing>
      ) : (
        <Rows
          of={rows}
          row={({ id, name, detail, badges }) => (
            <Link dc={dc} to={{ name: "acl", kind, id }}>
              <span class="name">{name}</span>
              <Chips of={badges} />
              <span class="aside detail">{detail}</span>
            </Link>
          )}
        />
      )}
    </>
  );
}
