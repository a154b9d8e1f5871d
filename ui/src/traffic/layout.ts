/** Positions the map's graph with dagre. */

import { graphlib, layout as runDagre } from "@dagrejs/dagre";
import type { MapGraph } from "./graph";
import { ring } from "./ring";

export interface Position {
  x: number;
  y: number;
}

/** `x` and `y` are the centre. */
export interface Box extends Position {
  width: number;
  height: number;
}

/** Everything that a layout depends on. */
export interface Shape {
  nodes: { id: string; group: string; width: number; height: number }[];
  links: { id: string; from: string; to: string; width: number; height: number }[];
}

export interface Layout {
  width: number;
  height: number;
  nodes: Map<string, Box>;
  groups: Map<string, Box>;
  links: Map<string, { path: string; label: Position }>;
}

/** With more links, only symbols label them. */
const LABELLED_LINKS_MAX = 24;
export const LABEL = { width: 126, height: 38 };
const SYMBOL = { width: 8, height: 2 };
/** Longer names are shortened. */
export const NAME_LENGTH_MAX = 24;
/** An upper estimate, in pixels: text cannot be measured before it is drawn. */
const CHARACTER_WIDTH = 8.6;
const MARGIN = 20;
/** About what fits a screen at the smallest readable scale. */
const WIDTH_MAX = 2100;
const ARROW_LENGTH = 8;
const ASPECT_RATIO = 2;
const STRETCH_MAX = 2;
/** Between nodes without links. */
const GAP = 16;

export const hasLabels = (graph: MapGraph) => graph.links.length <= LABELLED_LINKS_MAX;

export function shapeOf(graph: MapGraph): Shape {
  const label = hasLabels(graph) ? LABEL : SYMBOL;
  return {
    nodes: graph.nodes.map(({ id, group, label, kind }) => {
      const width = Math.max(kind === "namespace" ? 132 : 72, Math.round(Math.min(label.length, NAME_LENGTH_MAX) * CHARACTER_WIDTH) + 20);
      return { id, group, width, height: kind === "namespace" || kind === "gateway" ? 50 : 36 };
    }),
    links: graph.links.map(({ id, from, to }) => ({ id, from, to, ...label })),
  };
}

export function layOut(shape: Shape): Layout {
  const linked = new Set(shape.links.flatMap(({ from, to }) => [from, to]));
  const layout = layOutLinked({ ...shape, nodes: shape.nodes.filter(({ id }) => linked.has(id)) });
  // dagre would stack nodes without links in one column, so they get rows below the graph.
  const right = Math.max(layout.width, 900) - MARGIN;
  let [x, y] = [MARGIN, Math.max(layout.height, MARGIN)];
  for (const { id, width, height } of shape.nodes.filter(({ id }) => !linked.has(id))) {
    if (x + width > right) [x, y] = [MARGIN, y + height + GAP];
    layout.nodes.set(id, { x: x + width / 2, y: y + height / 2, width, height });
    x += width + GAP;
    layout.width = Math.max(layout.width, x - GAP + MARGIN);
    layout.height = y + height + MARGIN;
  }
  return layout;
}

function layOutLinked(shape: Shape): Layout {
  const layers = layOutInLayers(shape);
  const suitsRing = layers.groups.size === 0 && shape.links.every(({ from, to, width }) => from !== to && width === SYMBOL.width);
  if (layers.width <= WIDTH_MAX || !suitsRing) return layers;
  // The order of the layers keeps linked nodes close.
  const x = ({ id }: { id: string }) => layers.nodes.get(id)?.x ?? 0;
  const round = ring({ ...shape, nodes: [...shape.nodes].sort((a, b) => x(a) - x(b)) }, MARGIN);
  return round.width < layers.width ? round : layers;
}

function layOutInLayers({ nodes, links }: Shape): Layout {
  if (nodes.length === 0) return { width: 0, height: 0, nodes: new Map(), groups: new Map(), links: new Map() };
  const graph = new graphlib.Graph({ compound: true });
  graph.setGraph({ rankdir: "LR", acyclicer: "greedy", nodesep: 20, edgesep: 14, ranksep: 60, marginx: MARGIN, marginy: MARGIN });
  const groups = [...new Set(nodes.map(({ group }) => group))].filter(Boolean);
  const groupId = (name: string) => `group ${name}`;
  for (const name of groups) graph.setNode(groupId(name), {});
  for (const { id, group, width, height } of nodes) {
    graph.setNode(id, { width, height });
    if (group) graph.setParent(id, groupId(group));
  }
  for (const { from, to, width, height } of links) graph.setEdge(from, to, { width, height, labelpos: "c" });
  runDagre(graph);
  const { width = 0, height = 0 } = graph.graph();
  // A tall graph would leave the sides of the screen empty, and its links steep.
  const stretch = Math.min(Math.max((ASPECT_RATIO * height) / width, 1), STRETCH_MAX);
  const stretched = <T extends Position>(it: T): T => ({ ...it, x: it.x * stretch });
  const box = (id: string) => stretched(graph.node(id) as Box);
  const route = ({ from, to, width }: Shape["links"][number]) => {
    const edge = graph.edge(from, to) as Position & { points: Position[] };
    if (from === to) return loop(box(from), stretched(edge));
    const label = stretched(edge);
    const waypoints = edge.points.slice(1, -1).map(stretched);
    return { path: curve(box(from), waypoints, box(to), { ...label, width, height: 0 }), label };
  };
  return {
    width: width * stretch,
    height,
    nodes: new Map(nodes.map(({ id }) => [id, box(id)])),
    groups: new Map(groups.map((name) => [name, { ...box(groupId(name)), width: box(groupId(name)).width * stretch }])),
    links: new Map(links.map((link) => [link.id, route(link)])),
  };
}

const at = ({ x, y }: Position) => `${x.toFixed(1)} ${y.toFixed(1)}`;

/** An SVG path that is horizontal at both nodes and through its label, so that it bends only in the gaps between columns. */
function curve(from: Box, waypoints: Position[], to: Box, label: Box): string {
  const direction = Math.sign(to.x - from.x);
  // Links meet a node in the order of their directions, so that their arrowheads stay apart.
  const port = (node: Box, side: number, toward: Position) => ({
    x: node.x + (side * node.width) / 2,
    y: node.y + Math.tanh((toward.y - node.y) / 80) * (node.height / 2 - 6),
  });
  const across = (point: Position) => (Math.abs(point.x - label.x) < 1 ? [-1, 1].map((side) => ({ x: label.x + (side * direction * label.width) / 2, y: label.y })) : [point]);
  const points = [port(from, direction, waypoints[0] ?? to), ...waypoints.flatMap(across), port(to, -direction, waypoints.at(-1) ?? from)];
  const segments = points.map((point, index) => {
    const previous = points[index - 1];
    if (!previous) return `M${at(point)}`;
    const isLast = index === points.length - 1;
    const end = isLast ? { x: point.x - direction * ARROW_LENGTH, y: point.y } : point;
    const x = (previous.x + end.x) / 2;
    return `C${at({ x, y: previous.y })} ${at({ x, y: end.y })} ${at(end)}${isLast ? `H${point.x.toFixed(1)}` : ""}`;
  });
  return segments.join("");
}

/** The link of a service that calls itself. dagre has reserved the room for it below the node. */
function loop(node: Box, label: Position): { path: string; label: Position } {
  const bottom = node.y + node.height / 2;
  return { path: `M${at({ x: node.x - 14, y: bottom })}V${label.y.toFixed(1)}h28V${bottom.toFixed(1)}`, label: { x: node.x, y: label.y } };
}
