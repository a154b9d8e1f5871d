import { remove, v1 } from "../api";
import { useAnswer, useOnce, useSearch } from "../hooks";
import { Delete, Filtered, go, Link, Nothing, Problem, Rows, Search } from "../parts";
import { FolderValue } from "./key";

/** One folder of the key/value store: what comes up to the next slash. */
export function Keys({ dc, folder }: { dc: string; folder: string }) {
  const [words, search] = useSearch();
  const { answer, data, problem } = useAnswer<string[]>(v1(dc, ["kv", folder], { keys: "", separator: "/" }));
  // The folder may be a key itself, with or without a value.
  const isKey = data?.includes(folder) ?? false;
  const keys = (data ?? []).filter((key) => key !== folder);
  const wanted = words.toLowerCase();
  const shown = keys.filter((key) => key.slice(folder.length).toLowerCase().includes(wanted));
  return (
    <>
      {folder && <Path dc={dc} path={folder} />}
      <header class="head">
        <h1>Key/Value</h1>
        <Search words={words} set={search} label="Key" />
        <Link dc={dc} to={{ name: "new key", folder }} class="button">
          New key
        </Link>
        {folder && keys.length > 0 && <DeleteFolder dc={dc} folder={folder} stamp={answer?.index} />}
      </header>
      <Problem of={problem} />
      {isKey && <FolderValue dc={dc} folder={folder} />}
      {shown.length === 0 ? (
        <Nothing answer={answer} problem={problem}>
          {keys.length > 0 ? "No key matches the search." : isKey ? `No other keys exist under ${folder}` : folder ? `No keys exist under ${folder}` : "No keys exist."}
        </Nothing>
      ) : (
        <Rows
          of={shown}
          row={(key) => (
            <Link dc={dc} to={key.endsWith("/") ? { name: "keys", folder: key } : { name: "key", key }}>
              <span class={key.endsWith("/") ? "name folder" : "name"}>{key.slice(folder.length)}</span>
            </Link>
          )}
        />
      )}
      <Filtered answer={answer} />
    </>
  );
}

function DeleteFolder({ dc, folder, stamp }: { dc: string; folder: string; stamp: unknown }) {
  const { data: all, problem } = useOnce<string[]>(v1(dc, ["kv", folder], { keys: "" }), stamp);
  const count = all ? `all ${all.length} keys` : "all keys";
  return (
    <>
      <Delete
        label="Delete folder"
        question={
          <>
            Delete {count} under <code>{folder}</code>, including locked keys?
          </>
        }
        work={async () => {
          await remove(v1(dc, ["kv", folder], { recurse: "" }));
          go({ dc, view: { name: "keys", folder: parent(folder) } });
        }}
      />
      <Problem of={problem} about="the number of keys" />
    </>
  );
}

/** The folder that a key or a folder is in. */
export const parent = (path: string) => path.slice(0, path.lastIndexOf("/", path.length - 2) + 1);

/** The way to a key, each folder a link. */
export function Path({ dc, path }: { dc: string; path: string }) {
  const folders = [...path.matchAll(/\//g)].map((slash) => path.slice(0, slash.index + 1));
  return (
    <nav class="path" aria-label="Folders">
      <Link dc={dc} to={{ name: "keys", folder: "" }}>
        All keys
      </Link>
      {folders.map((folder) => (
        <span key={folder}>
          {" / "}
          <Link dc={dc} to={{ name: "keys", folder }}>
            {folder.slice(parent(folder).length, -1) || "(no name)"}
          </Link>
        </span>
      ))}
    </nav>
  );
}
