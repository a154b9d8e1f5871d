import { defineConfig } from "vite";

// Where `npm run dev` finds an agent.
const agent = "http://127.0.0.1:8500";

// The binary embeds the bundle without the packages' licence files.
const banner = `/*! Includes, under the MIT License:
 * Preact, Copyright (c) 2015-present Jason Miller
 * dagre and graphlib, Copyright (c) 2012-2014 Chris Pettitt
 * CodeMirror, Lezer, crelt, find-cluster-break, style-mod and w3c-keyname, Copyright (C) 2016-2024 by Marijn Haverbeke,
 *   Arun Srinivasan and others
 * lossless-json, Copyright (c) 2016-2026 Jos de Jong
 * and under the ISC License:
 * yaml, Copyright Eemeli Aro
 */`;

export default defineConfig({
  // The agent writes the path into <base>, so everything else is relative to it.
  base: "./",
  esbuild: { jsx: "automatic", jsxImportSource: "preact", legalComments: "inline" },
  build: {
    target: "es2022",
    assetsInlineLimit: 0,
    // In kB. The agent serves one script, so the bundle is not split.
    chunkSizeWarningLimit: 700,
    modulePreload: { polyfill: false },
    // The names are those that crates/agent/src/http/ui.rs carries.
    rollupOptions: { output: { banner, entryFileNames: "ui.js", assetFileNames: "ui[extname]" } },
  },
  server: { proxy: { "/v1": agent } },
});
