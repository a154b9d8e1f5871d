/** Draws the map's graph, with zoom and panning. */

import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { plural } from "./format";
import type { MapGraph, MapLink, MapNode } from "./graph";
import { type Box, hasLabels, LABEL, layOut, NAME_LENGTH_MAX, type Position, shapeOf } from "./layout";
import { FLAGS, flagText, fullName, summarize } from "./summary";

/** The map is scaled to fit within these limits, and scrolls beyond them. */
const FIT = { min: 0.65, max: 1.15 };
const ZOOM = { min: 0.2, max: 2.5, step: 1.3 };

const clamp = (value: number, { min, max }: { min: number; max: number }) => Math.min(max, Math.max(min, value));

interface Props {
  graph: MapGraph;
  openNode: (node: MapNode) => void;
  openLink: (link: MapLink) => void;
  openNamespace: (namespace: string) => void;
}

export function TrafficMap({ graph, openNode, openLink, openNamespace }: Props) {
  const shape = shapeOf(graph);
  const layout = useMemo(() => layOut(shape), [JSON.stringify(shape)]);
  const { viewport, room, pan } = useViewport();
  const [zoom, setZoom] = useState<number>();
  const [hovered, setHovered] = useState<string>();
  const scale = zoom ?? clamp(Math.min(room.width / layout.width, room.height / layout.height), FIT);
  // A map that scrolls starts at what the user came for.
  useLayoutEffect(() => {
    const focus = layout.nodes.get(graph.nodes.find((node) => node.isFocus)?.id ?? "");
    const worst = graph.links.reduce<MapLink | undefined>((found, link) => (link.summary.severity > (found?.summary.severity ?? 0) ? link : found), undefined);
    const target = focus ?? layout.links.get(worst?.id ?? "")?.label;
    if (target) viewport.current?.scrollTo(target.x * scale - room.width / 2, target.y * scale - room.height / 2);
  }, [scale, room.width]);
  const isHovering = graph.nodes.some(({ id }) => id === hovered);
  const isDimmed = ({ from, to }: MapLink) => isHovering && from !== hovered && to !== hovered;
  // The most severe links are drawn last, on top.
  const links = [...graph.links].sort((a, b) => a.summary.severity - b.summary.severity);
  return (
    <div class={hasLabels(graph) ? "map" : "map dense"}>
      <div class="viewport" ref={viewport} onPointerMove={pan}>
        <svg role="group" aria-label="Traffic map" width={layout.width * scale} height={layout.height * scale} viewBox={`0 0 ${layout.width} ${layout.height}`}>
          <Arrowheads />
          {[...layout.groups].map(([name, box]) => (
            <g key={name} class="frame" transform={corner(box)}>
              <rect width={box.width} height={box.height} rx="10" />
              <text x="10" y="15" {...button(`Namespace ${name}`, () => openNamespace(name))}>
                {name}
              </text>
            </g>
          ))}
          {links.map((link) => (
            <Line key={link.id} link={link} path={layout.links.get(link.id)?.path} isDimmed={isDimmed(link)} open={() => openLink(link)} />
          ))}
          {graph.nodes.map((node) => {
            const box = layout.nodes.get(node.id);
            return box && <Node key={node.id} node={node} box={box} open={() => openNode(node)} hover={setHovered} />;
          })}
          {links.map((link) => {
            const at = layout.links.get(link.id)?.label;
            return at && <Label key={link.id} link={link} at={at} isFull={hasLabels(graph)} isDimmed={isDimmed(link)} open={() => openLink(link)} />;
          })}
        </svg>
      </div>
      <div class="footer">
        <Legend />
        <div class="segments" role="group" aria-label="Zoom">
          <button type="button" aria-label="Zoom out" onClick={() => setZoom(clamp(scale / ZOOM.step, ZOOM))}>
            −
          </button>
          <button type="button" aria-label="Zoom in" onClick={() => setZoom(clamp(scale * ZOOM.step, ZOOM))}>
            +
          </button>
          <button type="button" disabled={zoom === undefined} onClick={() => setZoom(undefined)}>
            Reset
          </button>
        </div>
      </div>
    </div>
  );
}

/** Measures the room for the map, and scrolls it while the mouse drags. */
function useViewport() {
  const viewport = useRef<HTMLDivElement>(null);
  const [room, setRoom] = useState({ width: 0, height: 0 });
  useLayoutEffect(() => {
    const measure = () => {
      const element = viewport.current;
      // Unlike the client size, these do not change when a scrollbar appears.
      if (element) setRoom({ width: element.offsetWidth - 2, height: parseFloat(getComputedStyle(element).maxHeight) - 2 });
    };
    measure();
    addEventListener("resize", measure);
    return () => removeEventListener("resize", measure);
  }, []);
  const pan = (event: PointerEvent) => {
    if (event.pointerType === "mouse" && event.buttons === 1) viewport.current?.scrollBy(-event.movementX, -event.movementY);
  };
  return { viewport, room, pan };
}

const corner = ({ x, y, width, height }: Box) => `translate(${x - width / 2} ${y - height / 2})`;

/** The attributes that make an SVG element a button. */
const button = (label: string, open: () => void) => ({
  "role": "button" as const,
  "tabindex": 0,
  "aria-label": label,
  "onClick": open,
  "onKeyDown": (event: KeyboardEvent) => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    open();
  },
});

const variantOf = ({ summary }: MapLink) => summary.flags[0]?.flag.name ?? "allowed";

function describe({ title, summary }: MapLink): string {
  return `${title}: ${[...summary.flags.map(flagText), summary.rate, summary.p95 && `p95 ${summary.p95}`].filter(Boolean).join(", ")}`;
}

const Arrowheads = () => (
  <defs>
    {["allowed", ...FLAGS.map(({ name }) => name)].map((variant) => (
      <marker key={variant} id={`arrow-${variant}`} class={`flag-${variant}`} markerUnits="userSpaceOnUse" markerWidth="10" markerHeight="10" refX="9" refY="5" orient="auto">
        <path d="M0 0 10 5 0 10z" fill="currentColor" />
      </marker>
    ))}
  </defs>
);

function Line({ link, path, isDimmed, open }: { link: MapLink; path: string | undefined; isDimmed: boolean; open: () => void }) {
  const width = clamp(1.25 + Math.log10(1 + link.summary.callsPerSecond) * 0.6, { min: link.summary.severity > 0 ? 2.5 : 1, max: 3.5 });
  return (
    <g class={`link flag-${variantOf(link)}${isDimmed ? " dimmed" : ""}`} onClick={open}>
      <title>{describe(link)}</title>
      <path class="target" d={path} />
      <path class="line" d={path} stroke-width={width} marker-end={`url(#arrow-${variantOf(link)})`} />
    </g>
  );
}

function Label({ link, at, isFull, isDimmed, open }: { link: MapLink; at: Position; isFull: boolean; isDimmed: boolean; open: () => void }) {
  const { flags, rate, p95 } = link.summary;
  const [first] = flags;
  if (!isFull && !first) return null;
  const measured = [rate, p95].filter(Boolean).join(" · ");
  const flagged = first && `${flags.map(({ flag }) => flag.symbol).join("")} ${flags.length > 1 ? first.flag.word : flagText(first)}`;
  const height = first ? LABEL.height : 20;
  return (
    <g class={`label flag-${variantOf(link)}${isDimmed ? " dimmed" : ""}`} transform={`translate(${at.x} ${at.y})`} {...button(describe(link), open)}>
      <title>{describe(link)}</title>
      {isFull ? (
        <>
          <rect x={-LABEL.width / 2} y={-height / 2} width={LABEL.width} height={height} rx="6" />
          {first && (
            <text class="flagged" y="-8">
              {flagged}
            </text>
          )}
          <text class="measured" y={first ? 8 : 0}>
            {measured}
          </text>
        </>
      ) : (
        <>
          <rect x="-13" y="-13" width="26" height="26" rx="13" />
          <text class="flagged">{first?.flag.symbol}</text>
        </>
      )}
    </g>
  );
}

function Node({ node, box, open, hover }: { node: MapNode; box: Box; open: () => void; hover: (id: string | undefined) => void }) {
  const { id, kind, label, isFocus, services, inner, workload } = node;
  const name = label.length > NAME_LENGTH_MAX ? `${label.slice(0, NAME_LENGTH_MAX - 1)}…` : label;
  const { flags } = summarize(inner);
  const contents = [plural(services.size, "service"), ...flags.map(flagText)].join(", ");
  const description = kind === "namespace" ? `Namespace ${label}: ${contents}` : `${kind === "gateway" ? "Gateway " : ""}${fullName(workload)}`;
  return (
    <g
      class={`node ${kind}${isFocus ? " focus" : ""}`}
      transform={corner(box)}
      onPointerEnter={() => hover(id)}
      onPointerLeave={() => hover(undefined)}
      {...(kind === "placeholder" ? {} : button(description, open))}
    >
      <title>{description}</title>
      {kind === "namespace" && <rect x="4" y="-4" width={box.width} height={box.height} rx="8" />}
      <rect width={box.width} height={box.height} rx={kind === "placeholder" ? 18 : 8} />
      <text class="name" x={box.width / 2} y="18">
        {name}
      </text>
      {kind === "gateway" && (
        <text class="measured" x={box.width / 2} y="36">
          gateway
        </text>
      )}
      {kind === "namespace" && (
        <text class="measured" x={box.width / 2} y="36">
          {plural(services.size, "service")}
          {flags.map(({ flag }) => (
            <tspan key={flag.name} class={`flagged flag-${flag.name}`} dx="3">
              {flag.symbol}
            </tspan>
          ))}
        </text>
      )}
    </g>
  );
}

const Legend = () => (
  <ul class="legend" aria-label="Legend">
    {[{ name: "allowed", symbol: "", word: "mTLS: rate · p95" }, ...FLAGS].map(({ name, symbol, word }) => (
      <li key={name} class={`flag-${name}`}>
        <svg width="30" height="8" aria-hidden="true">
          <path class="line" d="M1 4h28" stroke-width="2" />
        </svg>
        {symbol} {word}
      </li>
    ))}
  </ul>
);
