import { put, remove, v1 } from "../api";
import { ValueEditor } from "../editor/value-editor";
import { useAnswer, useDraft } from "../hooks";
import { Delete, go, Nothing, Problem, useDoing } from "../parts";
import type { Entry } from "../types";
import { bytes, dump, size, type Text, text } from "../value";
import { parent, Path } from "./keys";
import { LockWarning } from "./lock-warning";

const CHANGED = "Failed to save: another client modified this key.";

export function KeyPage({ dc, name }: { dc: string; name: string }) {
  const { answer, problem, refresh } = useAnswer<Entry[] | undefined>(v1(dc, ["kv", name]));
  // The editor stays open after a failed read. Check-and-set protects its save.
  const entry = answer?.data?.[0];
  return (
    <>
      <Path dc={dc} path={name} />
      <header class="head">
        <h1>{name.slice(parent(name).length)}</h1>
      </header>
      <Problem of={problem} />
      {entry ? (
        <Value dc={dc} latest={entry} refresh={refresh} />
      ) : (
        <Nothing answer={answer} problem={problem}>
          The key <code>{name}</code> does not exist.
        </Nothing>
      )}
    </>
  );
}

/** The value of a key that ends with a slash. An empty one only marks its folder, and is not shown. */
export function FolderValue({ dc, folder }: { dc: string; folder: string }) {
  const { answer, problem, refresh } = useAnswer<Entry[] | undefined>(v1(dc, ["kv", folder]));
  const entry = answer?.data?.[0];
  return (
    <>
      <Problem of={problem} about="the folder's value" />
      {entry?.Value && <Value dc={dc} latest={entry} refresh={refresh} />}
    </>
  );
}

interface Shown {
  dc: string;
  latest: Entry;
  refresh: () => Promise<void>;
}

function Value({ dc, latest, refresh }: Shown) {
  const value = bytes(latest.Value);
  const words = text(value);
  return (
    <>
      {latest.Session && <LockWarning dc={dc} sessionId={latest.Session} />}
      {words ? <Editor dc={dc} latest={latest} refresh={refresh} text={words} /> : <Bytes dc={dc} latest={latest} value={value} />}
      <p class="aside">
        {size(value.length)}, modify index {latest.ModifyIndex}
        {latest.Flags > 0 && `, flags ${latest.Flags}`}
      </p>
    </>
  );
}

function DeleteKey({ dc, latest }: { dc: string; latest: Entry }) {
  const work = async () => {
    const isDone = await remove<boolean>(v1(dc, ["kv", latest.Key], { cas: String(latest.ModifyIndex) }));
    if (!isDone.data) throw new Error("Failed to delete: another client modified this key.");
    go({ dc, view: { name: "keys", folder: parent(latest.Key) } });
  };
  const question = (
    <>
      Delete <code>{latest.Key}</code>?{latest.Session && " It is locked: the session that holds it loses the lock."}
    </>
  );
  return <Delete label="Delete key" question={question} work={work} />;
}

/**
 * Edits a value. What is saved replaces only the value that it was made from: whoever changed the key meanwhile is not
 * overwritten, but shown.
 */
function Editor({ dc, latest, refresh, text: there }: Shown & { text: Text }) {
  const [draft, write] = useDraft<{ words: string; from: Entry }>(v1(dc, ["kv", latest.Key]));
  const { problem, isBusy, run } = useDoing();
  // One's own change is heard of while it is saved.
  const isBehind = !isBusy && draft !== undefined && draft.from.ModifyIndex !== latest.ModifyIndex;
  const save = () =>
    run(async () => {
      if (!draft || isBehind) return;
      if (draft.words === there.words) return write(undefined);
      const body = draft.words.replaceAll("\n", there.lineEnd);
      const parameters = { cas: String(draft.from.ModifyIndex), flags: String(draft.from.Flags) };
      const isSaved = await put<boolean>(v1(dc, ["kv", latest.Key], parameters), body);
      if (!isSaved.data) throw new Error(CHANGED);
      // Until the new one is there the old value would be shown again, and who deletes it would be told of a change.
      await refresh().finally(() => write(undefined));
    });
  return (
    <>
      <div onKeyDown={(event) => saves(event) && !isBusy && save()}>
        <ValueEditor name={latest.Key} stored={there.words} value={draft?.words ?? there.words} readOnly={isBusy} onChange={(words) => write({ words, from: draft?.from ?? latest })} />
      </div>
      {isBehind ? (
        <div class="notice problem" role="alert">
          <p>Another client modified this key while you were editing. Its current value is:</p>
          <pre>{there.words}</pre>
          <div class="buttons">
            <button type="button" onClick={() => write({ ...draft, from: latest })}>
              Keep my changes
            </button>
            <button type="button" onClick={() => write(undefined)}>
              Load current value
            </button>
          </div>
        </div>
      ) : (
        <Problem of={problem} />
      )}
      <div class="buttons">
        <button type="button" class="main" disabled={!draft || isBehind || isBusy} onClick={save}>
          Save
        </button>
        {draft && (
          <button type="button" onClick={() => write(undefined)}>
            Discard changes
          </button>
        )}
        <DeleteKey dc={dc} latest={latest} />
      </div>
    </>
  );
}

/** Ctrl or Command with S. */
function saves(event: KeyboardEvent): boolean {
  const is = event.key === "s" && (event.ctrlKey || event.metaKey);
  if (is) event.preventDefault();
  return is;
}

function Bytes({ dc, latest, value }: { dc: string; latest: Entry; value: Uint8Array }) {
  const download = () => {
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([value as BlobPart]));
    link.download = latest.Key.slice(parent(latest.Key).length);
    link.click();
    URL.revokeObjectURL(link.href);
  };
  return (
    <>
      <p>This value is binary or has mixed line ends, and cannot be edited in the UI.</p>
      <pre>{dump(value)}</pre>
      <div class="buttons">
        <button type="button" onClick={download}>
          Download
        </button>
        <DeleteKey dc={dc} latest={latest} />
      </div>
    </>
  );
}

export function NewKey({ dc, folder }: { dc: string; folder: string }) {
  const [draft = { name: folder, words: "" }, write] = useDraft<{ name: string; words: string }>(`new in ${v1(dc, ["kv", folder])}`);
  const { name, words } = draft;
  const { problem, isBusy, run } = useDoing();
  const save = () =>
    run(async () => {
      // Index 0: only if there is no such key.
      const isSaved = await put<boolean>(v1(dc, ["kv", name], { cas: "0" }), words);
      if (!isSaved.data) throw new Error(`The key ${name} already exists.`);
      write(undefined);
      go({ dc, view: name.endsWith("/") ? { name: "keys", folder: name } : { name: "key", key: name } });
    });
  const submit = (event: Event) => {
    event.preventDefault();
    void save();
  };
  return (
    <>
      <Path dc={dc} path={folder} />
      <form onSubmit={submit} onKeyDown={(event) => saves(event) && save()}>
        <h1>New key</h1>
        <label>
          Key <span class="aside">use / to create folders</span>
          <input required autofocus spellcheck={false} value={name} onInput={(event) => write({ name: event.currentTarget.value, words })} />
        </label>
        <ValueEditor name={name} value={words} onChange={(edited) => write({ name, words: edited })} />
        <Problem of={problem} />
        <div class="buttons">
          <button class="main" disabled={isBusy}>
            Save
          </button>
          <button
            type="button"
            onClick={() => {
              write(undefined);
              go({ dc, view: { name: "keys", folder } });
            }}
          >
            Cancel
          </button>
        </div>
      </form>
    </>
  );
}
