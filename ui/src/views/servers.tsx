import { v1 } from "../api";
import { useAnswer } from "../hooks";
import { Mark, Nothing, Problem } from "../parts";
import type { Node, RaftServer, ServerHealth } from "../types";

export function Servers({ dc }: { dc: string }) {
  const { answer, data, problem } = useAnswer<{ Servers: RaftServer[] }>(v1(dc, ["operator", "raft", "configuration"], { stale: "" }));
  const judged = useAnswer<{ Healthy: boolean; FailureTolerance: number; Servers: ServerHealth[] | null }>(v1(dc, ["operator", "autopilot", "health"]));
  // Autopilot reports the version of Consul that a server is compatible with.
  const catalog = useAnswer<{ Node: string; NodeMeta: Node["Meta"] }[]>(v1(dc, ["catalog", "service", "consul"], { stale: "" }));
  const versionOf = (node: string) => catalog.data?.find((instance) => instance.Node === node)?.NodeMeta?.["lictor-version"];
  const health = judged.data;
  const servers = data?.Servers ?? [];
  return (
    <>
      <header class="head">
        <h1>Servers</h1>
      </header>
      <Problem of={problem ?? judged.problem} />
      <Problem of={problem ? undefined : catalog.problem} about="the versions" />
      {health && (
        <p>
          <Mark status={health.Healthy ? "passing" : "critical"} /> {health.Healthy ? "All servers are healthy." : "Not all servers are healthy."}{" "}
          {tolerance(health.FailureTolerance)}
        </p>
      )}
      {servers.length === 0 ? (
        <Nothing answer={answer} problem={problem}>
          The Raft configuration lists no servers.
        </Nothing>
      ) : (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>Server</th>
                <th>Address</th>
                <th>Role</th>
                <th>Last contact</th>
                <th>Last index</th>
                <th>Version</th>
              </tr>
            </thead>
            <tbody>
              {servers.map((server) => {
                const its = health?.Servers?.find((other) => other.ID === server.ID);
                // Of a server that was not reached the API has zeros, which would say that it was a moment ago.
                const reached = its && its.LastIndex > 0 ? its : undefined;
                return (
                  <tr key={server.ID}>
                    <td>
                      {its && <Mark status={its.Healthy ? "passing" : "critical"} />} {server.Node}
                    </td>
                    <td>
                      <code>{server.Address}</code>
                    </td>
                    <td>{server.Leader ? <span class="kind">leader</span> : server.Voter ? "voter" : "non-voter"}</td>
                    <td>{server.Leader ? "" : reached?.LastContact}</td>
                    <td>{reached?.LastIndex}</td>
                    <td>{versionOf(server.Node)}</td>
                  </tr>
                );
              })}
            </tbody>
          </table>
        </div>
      )}
    </>
  );
}

const tolerance = (count: number) =>
  count > 0 ? `Failure tolerance: ${count}.` : "Failure tolerance: 0. Losing one voter stops writes.";
