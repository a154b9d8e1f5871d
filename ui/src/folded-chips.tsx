/** A list of chips, of which a long one shows only the first until it is unfolded. */

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { Chips } from "./parts";

const SHOWN = 10;

export function FoldedChips({ of: all }: { of: string[] }): JSX.Element {
  const [isUnfolded, setUnfolded] = useState(false);
  return (
    <>
      <Chips of={isUnfolded ? all : all.slice(0, SHOWN)} />
      {all.length > SHOWN && (
        <button type="button" class="fold" aria-expanded={isUnfolded} onClick={() => setUnfolded(!isUnfolded)}>
          {isUnfolded ? "Show fewer" : `${all.length - SHOWN} more`}
        </button>
      )}
    </>
  );
}
