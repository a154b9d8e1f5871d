/** What all views are put together from. */

import type { ComponentChildren, VNode } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { type Answer, isDenied, token } from "./api";
import { address, type Place, type View } from "./route";
import type { Status } from "./types";

/** Goes to a view, as a click on its link does. */
export function go(place: Place): void {
  history.pushState(null, "", new URL(address(place), document.baseURI));
  dispatchEvent(new PopStateEvent("popstate"));
  // On the way back the browser itself knows where one was.
  scrollTo(0, 0);
}

export function Link({ dc, to, children, ...rest }: { dc: string; to: View; class?: string; current?: boolean; children: ComponentChildren }) {
  const place = { dc, view: to };
  const { current, ...others } = rest;
  const open = (event: MouseEvent) => {
    // Another window or tab is the browser's affair.
    if (event.button !== 0 || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    go(place);
  };
  return (
    <a href={address(place)} onClick={open} aria-current={current ? "page" : undefined} {...others}>
      {children}
    </a>
  );
}

/** A shape and a word for each status: colour alone does not tell everybody. */
const MARKS: Record<Status, string> = { passing: "●", warning: "▲", critical: "✕" };

/** Without a status nobody knows yet, and nothing is shown as well. */
export const Mark = ({ status }: { status: Status | undefined }) =>
  status ? (
    <span class={`mark ${status}`} role="img" aria-label={status} title={status}>
      {MARKS[status]}
    </span>
  ) : (
    <span class="mark" />
  );

export const Chips = ({ of }: { of: string[] | null | undefined }) => (
  <span class="chips">
    {of?.map((text) => (
      <span class="chip" key={text}>
        {text}
      </span>
    ))}
  </span>
);

export const Facts = ({ of }: { of: Record<string, string> | null | undefined }) => {
  const facts = Object.entries(of ?? {}).filter(([, value]) => value !== "");
  return facts.length === 0 ? null : (
    <dl class="facts">
      {facts.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
};

/** Opens the question for a token, wherever it is asked. */
export const ASK_TOKEN = "ask-token";
const askToken = () => dispatchEvent(new Event(ASK_TOKEN));

const TokenButton = () => (
  <button type="button" onClick={askToken}>
    {token() ? "Switch token" : "Log in"}
  </button>
);

/** What went wrong, in the API's own words. `about` names the part of a page that is missing. */
export function Problem({ of, about }: { of: Error | undefined; about?: string }) {
  if (!of) return null;
  return (
    <div class="notice problem" role="alert">
      <p>{about ? `Failed to load ${about}: ${of.message}` : of.message}</p>
      {isDenied(of) && <TokenButton />}
    </div>
  );
}

/** What stands in the place of rows: none yet, none at all, or none that this token may read. */
export function Nothing({ answer, problem, children }: { answer: Answer<unknown> | undefined; problem: Error | undefined; children: ComponentChildren }) {
  if (problem) return null;
  if (!answer) return <p class="nothing">Loading…</p>;
  return (
    <div class="nothing">
      <p>{children}</p>
      {answer.stranger && (
        <p>
          You are not logged in, so ACLs may hide results. <TokenButton />
        </p>
      )}
    </div>
  );
}

export const Filtered = ({ answer }: { answer: Answer<unknown> | undefined }) =>
  answer?.filtered ? <p class="aside">ACLs hide some results from your token.</p> : null;

/** The field that a list is searched with: `/` leads to it, Enter opens the first row, the arrow keys walk through them. */
export function Search({ words, set, label }: { words: string; set: (words: string) => void; label: string }) {
  const field = useRef<HTMLInputElement>(null);
  useEffect(() => {
    const focus = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement;
      if (event.key !== "/" || event.ctrlKey || event.metaKey || target.closest("input, textarea, select, dialog")) return;
      event.preventDefault();
      field.current?.select();
    };
    addEventListener("keydown", focus);
    return () => removeEventListener("keydown", focus);
  }, []);
  const walk = (event: KeyboardEvent) => {
    const first = document.querySelector<HTMLElement>(".rows a, .rows button");
    if (event.key === "ArrowDown") first?.focus();
    else if (event.key === "Enter") first?.click();
    else if (event.key === "Escape") set("");
    else return;
    event.preventDefault();
  };
  return (
    <input
      type="search"
      ref={field}
      value={words}
      placeholder={`${label} (press /)`}
      aria-label={label}
      spellcheck={false}
      onInput={(event) => set(event.currentTarget.value)}
      onKeyDown={walk}
    />
  );
}

/** Pixels of a row, as in style.css. */
const ROW = 44;
/** Rows beyond each edge of the window, so that no gap is seen while one scrolls. */
const BEYOND = 12;

/** Which of so many rows are to be there, for a list that begins so far above the window's upper edge. */
export function inSight(above: number, windowHeight: number, count: number): [number, number] {
  const first = Math.floor(above / ROW) - BEYOND;
  const last = Math.ceil((above + windowHeight) / ROW) + BEYOND;
  return [Math.max(0, Math.min(first, count)), Math.max(0, Math.min(last, count))];
}

/** A list of any length: only the rows in sight are in the page. Each row is one link or button, or the heading of a group. */
export function Rows<T>({ of, row }: { of: T[]; row: (item: T) => VNode }) {
  const list = useRef<HTMLUListElement>(null);
  const [[first, last], see] = useState<[number, number]>([0, 40]);
  useEffect(() => {
    const look = () => {
      const top = list.current?.getBoundingClientRect().top ?? 0;
      const [from, to] = inSight(-top, innerHeight, of.length);
      see((before) => (before[0] === from && before[1] === to ? before : [from, to]));
    };
    look();
    addEventListener("scroll", look, { passive: true });
    addEventListener("resize", look);
    return () => {
      removeEventListener("scroll", look);
      removeEventListener("resize", look);
    };
  }, [of.length]);
  const walk = (event: KeyboardEvent) => {
    const item = (event.target as HTMLElement).closest("li");
    const step = (from: Element | null) => (event.key === "ArrowDown" ? from?.nextElementSibling : event.key === "ArrowUp" ? from?.previousElementSibling : undefined);
    const adjacent = step(item);
    const next = adjacent?.querySelector(".group") ? step(adjacent) : adjacent;
    const target = next?.querySelector<HTMLElement>("a, button");
    if (next === undefined) return;
    event.preventDefault();
    if (target) target.focus();
    else if (event.key === "ArrowUp") document.querySelector<HTMLElement>("input[type=search]")?.focus();
  };
  return (
    <ul class="rows" ref={list} onKeyDown={walk} style={{ paddingTop: `${first * ROW}px`, height: `${of.length * ROW}px` }}>
      {of.slice(first, last).map((item, place) => (
        <li key={first + place} aria-setsize={of.length} aria-posinset={first + place + 1}>
          {row(item)}
        </li>
      ))}
    </ul>
  );
}

/** A window over the page; Escape closes it. */
export function Dialog({ title, close, children }: { title: string; close: () => void; children: ComponentChildren }) {
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => {
    const shown = dialog.current;
    shown?.showModal();
    // Closed and not only gone: so the focus returns to where it was.
    return () => shown?.close();
  }, []);
  return (
    <dialog ref={dialog} onClose={close} aria-label={title}>
      <h2>{title}</h2>
      {children}
    </dialog>
  );
}

/** Does something for a form: says what went wrong, and keeps it from being done twice at once. */
export function useDoing(): { problem?: Error; isBusy: boolean; run: (work: () => Promise<unknown>) => Promise<void> } {
  const [state, tell] = useState<{ problem?: Error; isBusy: boolean }>({ isBusy: false });
  const run = async (work: () => Promise<unknown>) => {
    tell({ isBusy: true });
    try {
      await work();
      tell({ isBusy: false });
    } catch (problem) {
      tell({ isBusy: false, problem: problem as Error });
    }
  };
  return { ...state, run };
}

/** A button for what cannot be undone: asks first. */
export function Delete({ label, question, work }: { label: string; question: ComponentChildren; work: () => Promise<unknown> }) {
  const [isOpen, open] = useState(false);
  const { problem, isBusy, run } = useDoing();
  // The user confirms the deletion of what the page showed when the question opened, not of a later version.
  const confirmed = useRef(work);
  if (!isOpen) confirmed.current = work;
  return (
    <>
      <button type="button" class="danger" onClick={() => open(true)}>
        {label}
      </button>
      {isOpen && (
        <Dialog title={label} close={() => open(false)}>
          <p>{question}</p>
          <Problem of={problem} />
          <div class="buttons">
            <button type="button" onClick={() => open(false)}>
              Cancel
            </button>
            <button type="button" class="danger" disabled={isBusy} onClick={() => run(confirmed.current)}>
              {label}
            </button>
          </div>
        </Dialog>
      )}
    </>
  );
}
