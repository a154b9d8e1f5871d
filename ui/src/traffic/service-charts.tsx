/** The charts of a service's last 15 minutes. */

import { Problem } from "../parts";
import { address } from "../route";
import { type Point, type Row, useTraffic } from "./api";
import { Chart } from "./chart";
import { bytes, latency, percent, rate } from "./format";
import { Gaps } from "./notices";

const SERIES = { window: "15m", series: "" };

/** Shows the calls to the service, or those of a pure client. Shows nothing for a service without recent traffic. */
export function ServiceCharts({ dc, service }: { dc: string; service: string }) {
  const inbound = useTraffic<Row>(dc, { ...SERIES, by: "service", to: service });
  const isClient = inbound.table?.Rows.length === 0;
  const outbound = useTraffic<Row>(dc, isClient ? { ...SERIES, by: "source-service", from: service } : undefined);
  const { table, error } = isClient ? outbound : inbound;
  const [row] = table?.Rows ?? [];
  if (error) return <Problem of={error} about="the charts" />;
  if (!table || !row) return null;
  return (
    <section>
      <h2 class="inline">
        {isClient ? "Outbound" : "Inbound"} traffic <span class="aside">last 15 minutes</span>
        <a class="aside-link" href={`${address({ dc, view: { name: "map" } })}?${new URLSearchParams({ service, window: "15m" })}`}>
          Show on the map
        </a>
      </h2>
      <Gaps table={table} />
      <Charts row={row} stepSeconds={table.StepSeconds} />
    </section>
  );
}

function Charts({ row, stepSeconds }: { row: Row; stepSeconds: number }) {
  const points = row.Series ?? [];
  const times = points.map(({ Time }) => Time);
  const line = (name: string, variant: string, of: (point: Point) => number | null) => ({ name, variant, values: points.map(of) });
  const share = (name: string, field: "Failed" | "Denied" | "Audited") => line(name, `flag-${name}`, (point) => (point.Calls > 0 ? point[field] / point.Calls : null));
  const isHttp = row.Requests > 0;
  return (
    <div class="charts">
      <Chart
        title="Rate"
        times={times}
        format={(value) => rate(value, isHttp ? "req" : "conn")}
        series={[line(isHttp ? "requests" : "connections", "primary", (point) => (isHttp ? point.Requests : point.Connections) / stepSeconds)]}
      />
      <Chart title="Errors" times={times} format={percent} series={[share("failed", "Failed"), share("denied", "Denied"), ...(row.Audited > 0 ? [share("audited", "Audited")] : [])]} />
      {isHttp ? (
        <Chart
          title="Latency"
          times={times}
          format={latency}
          series={[line("p50", "primary", (point) => point.P50Millis), line("p95", "secondary", (point) => point.P95Millis), line("p99", "tertiary", (point) => point.P99Millis)]}
        />
      ) : (
        <Chart
          title="Throughput"
          times={times}
          format={(value) => `${bytes(value)}/s`}
          series={[line("to the server", "primary", (point) => point.RequestBytes / stepSeconds), line("to the client", "secondary", (point) => point.ResponseBytes / stepSeconds)]}
        />
      )}
    </div>
  );
}
