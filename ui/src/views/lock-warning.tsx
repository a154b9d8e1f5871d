/** Warns that a session holds the lock on a key. */

import { v1 } from "../api";
import { useOnce } from "../hooks";
import { Link, Problem } from "../parts";

export function LockWarning({ dc, sessionId }: { dc: string; sessionId: string }) {
  const { data, problem } = useOnce<{ Name: string; Node: string }[] | null>(v1(dc, ["session", "info", sessionId]), undefined);
  const session = data?.[0];
  return (
    <div class="notice caution" role="status">
      <p>
        <b>This key is locked</b> by session {session?.Name} <code>{sessionId}</code>
        {session && (
          <>
            {" on node "}
            <Link dc={dc} to={{ name: "node", node: session.Node }}>
              {session.Node}
            </Link>
          </>
        )}
        .
      </p>
      <p>Locks are advisory. Saving overwrites the holder's value, and deleting the key lets another client acquire the lock.</p>
      <Problem of={problem} about="the session" />
    </div>
  );
}
