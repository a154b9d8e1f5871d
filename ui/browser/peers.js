// The page of peers.

import test from "node:test";

/** @param {import("./fixture.js").Fixture} fixture */
export function peerTests({ open, put, request }) {
  test("a peer appears with its state and intentions, and disappears", async () => {
    const page = await open("peers");
    await page.getByText("This datacenter has no peers").waitFor();
    await put("config", { Kind: "service-intentions", Name: "ledger", Sources: [{ Name: "web", Peer: "west", Action: "deny" }] });
    await request("POST", "peering/token", { PeerName: "west", ServerExternalAddresses: ["127.0.0.1:8503"] });
    const peer = page.getByRole("region", { name: "west" });
    for (const text of ["pending", "Imported: none", "web → ledger: deny"]) await peer.getByText(text).waitFor();
    await request("DELETE", "peering/west");
    await peer.waitFor({ state: "detached" });

    await (await open("intentions")).getByText("web of peer west → ledger").waitFor();
    await put("catalog/register", { Node: "books", Address: "192.0.2.7", Service: { Service: "ledger" } });
    await (await open("services/ledger")).getByText("web of peer west denied").waitFor();
  });
}
