// Serves or makes calls over HTTP/1.1 or HTTP/2. go/main.go describes the arguments and the bodies.
import { once } from "node:events";
import * as http from "node:http";
import * as http2 from "node:http2";
import { setTimeout as sleep } from "node:timers/promises";

const CHUNK = 64 * 1024;
const PERIOD = 251;
const PATTERN = Buffer.from(Array.from({ length: CHUNK + PERIOD }, (_, index) => index % PERIOD));
/** In megabytes. With the default, a session refuses streams while many others have data queued. */
const SESSION = { maxSessionMemory: 1000 };

const [command, protocol, address] = process.argv.slice(2);
const [rounds, calls, upload, download, holdMs, pauseMs, warmUps] = process.argv.slice(5).map(Number);
/** Both are 0 in a server, and during the warm-up. */
let hold = 0;
let pause = 0;

/**
 * @param {number} position
 * @param {number} length
 * @returns {Buffer}
 */
function expected(position, length) {
  return PATTERN.subarray(position % PERIOD).subarray(0, Math.min(CHUNK, length));
}

/**
 * @param {import("node:stream").Writable} body
 * @param {number} phase
 * @param {number} length
 * @returns {Promise<void>}
 */
async function write(body, phase, length) {
  for (let offset = 0; offset < length; offset += CHUNK) {
    if (offset > 0 && pause > 0) await sleep(pause);
    if (!body.write(expected(phase + offset, length - offset))) await once(body, "drain");
  }
  body.end();
}

/**
 * @param {AsyncIterable<Buffer>} body
 * @param {number} phase
 * @param {number} length
 * @returns {Promise<void>}
 */
async function verify(body, phase, length) {
  let offset = 0;
  for await (const data of body) {
    for (let start = 0; start < data.length; start += CHUNK) {
      const part = data.subarray(start, start + CHUNK);
      if (!part.equals(expected(phase + offset, part.length))) throw new Error(`wrong bytes: ${part.toString("latin1", 0, 99)}`);

      offset += part.length;
      if (pause > 0) await sleep((pause * part.length) / CHUNK);
    }
  }
  if (offset !== length) throw new Error(`the body ends after ${String(offset)} bytes`);
}

/**
 * @param {http.IncomingMessage | http2.Http2ServerRequest} request
 * @param {import("node:stream").Writable} response
 * @returns {void}
 */
function handle(request, response) {
  const [phase, requestLength, responseLength, delay] = String(request.url).slice("/twin/".length).split("-").map(Number);
  console.log("request", request.url);

  sleep(delay)
    .then(() => verify(request, phase, requestLength))
    .then(() => write(response, phase, responseLength))
    .catch(() => response.destroy());
}

/**
 * @param {http2.ClientHttp2Session | undefined} session
 * @param {number} phase
 * @returns {Promise<void>}
 */
async function call(session, phase) {
  const path = `/twin/${[phase, upload, download, hold].join("-")}`;
  if (session) {
    const stream = session.request({ ":method": "POST", ":path": path });
    await Promise.all([write(stream, phase, upload), verify(stream, phase, download)]);
    return;
  }

  const request = http.request(`http://${address}${path}`, { method: "POST" });
  /** @type {Promise<http.IncomingMessage>} */
  const response = new Promise((resolve) => request.on("response", resolve));
  await write(request, phase, upload);
  await verify(await response, phase, download);
}

if (command === "serve") {
  const [host, port] = address.split(":");
  const server = protocol === "http" ? http.createServer(handle) : http2.createServer(SESSION, handle);
  server.listen(Number(port), host);
} else {
  const session = protocol === "http" ? undefined : http2.connect(`http://${address}`, SESSION);
  for (let phase = 0; phase < warmUps; phase++) await call(session, phase);

  hold = holdMs;
  pause = pauseMs;
  for (let round = 0; round < rounds; round++) {
    await Promise.all(Array.from({ length: calls }, (_, phase) => call(session, phase)));
  }
  process.exit();
}
