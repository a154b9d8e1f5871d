/** Gives the parts of a page the names that people read: `orders.shop` for `shop_orders`. */

import { type ComponentChildren, createContext, type JSX } from "preact";
import { useContext, useMemo } from "preact/hooks";
import { v1 } from "./api";
import { useOnce } from "./hooks";
import { NAMESPACED, type Names, namesIn } from "./namespaces";
import { Problem } from "./parts";

const NamesContext = createContext(namesIn([], []));

export const useNames = (): Names => useContext(NamesContext);

/** Reads the namespaces once for each visit of a page. Until they are read, names are shown as they are stored. */
export function WithNames({ dc, children }: { dc: string; children: (names: Names) => ComponentChildren }): JSX.Element {
  const namespaced = useOnce<object>(v1(dc, ["catalog", "services"], NAMESPACED), undefined);
  const hasNamespaces = Object.keys(namespaced.data ?? {}).length > 0;
  const registered = useOnce<object>(hasNamespaces ? v1(dc, ["catalog", "services"]) : undefined, undefined);
  const names = useMemo(
    () => (namespaced.data && registered.data ? namesIn(Object.keys(namespaced.data), Object.keys(registered.data)) : namesIn([], [])),
    [namespaced.data, registered.data],
  );

  return (
    <NamesContext.Provider value={names}>
      {children(names)}
      <Problem of={namespaced.problem ?? registered.problem} about="the namespaces" />
    </NamesContext.Provider>
  );
}

export function ServiceName({ of }: { of: string }): JSX.Element {
  return <>{useNames().show(of)}</>;
}
