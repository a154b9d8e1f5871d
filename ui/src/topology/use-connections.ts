/** Keeps the connections of a service up to date. */

import { useEffect, useState } from "preact/hooks";
import { v1 } from "../api";
import { useAnswer } from "../hooks";
import type { Intention } from "../types";
import { type Connections, downstreamProxiesUrl, loadConnections } from "./connections";

/** Picks up changes that the blocking queries do not watch, such as an upstream's routing, and retries a failed load. */
const REFRESH_MS = 10_000;

export function useConnections(dc: string, service: string): { connections?: Connections; error?: Error; isFiltered: boolean } {
  const intentions = useAnswer<Intention[]>(v1(dc, ["connect", "intentions"]));
  const proxies = useAnswer<Record<string, string[]>>(downstreamProxiesUrl(dc, service));
  const [state, setState] = useState<{ connections?: Connections; error?: Error }>({});
  // Compared by value: the catalog index advances with every registration, and must not restart a load.
  const proxyNames = proxies.data && JSON.stringify(Object.keys(proxies.data));

  useEffect(() => {
    if (!intentions.data || !proxies.data) return;
    const controller = new AbortController();
    const { signal } = controller;
    const local = intentions.data.filter((intention) => !intention.SourcePeer);
    const peered = intentions.data.filter((intention) => intention.SourcePeer);
    const inputs = { dc, service, intentions: local, peered, downstreamProxies: Object.keys(proxies.data), signal };
    let timer: ReturnType<typeof setTimeout> | undefined;
    const load = async () => {
      if (!document.hidden) {
        const result = await loadConnections(inputs).then(
          (connections) => ({ connections }),
          (error: Error) => ({ error }),
        );
        if (signal.aborted) return;
        setState(result);
      }
      timer = setTimeout(load, REFRESH_MS);
    };
    void load();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [dc, service, intentions.data, proxyNames]);

  const error = intentions.problem ?? proxies.problem ?? state.error;
  return {
    connections: error ? undefined : state.connections,
    error,
    isFiltered: [intentions.answer, proxies.answer].some((answer) => answer?.filtered || answer?.stranger),
  };
}
