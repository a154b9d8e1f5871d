// Serves HTTP/1.1 on the first address and HTTP/2 on the second. ../differential/timing.rs describes the requests.
import { createServer as createHttp1 } from "node:http";
import { createServer as createHttp2 } from "node:http2";

/** @type {Map<string, Promise<number>>} The length of each upload, once it has ended or broken off. */
const received = new Map();
/** @type {WeakMap<object, number>} */
const idleSince = new WeakMap();

/**
 * @param {import("node:http").IncomingMessage | import("node:http2").Http2ServerRequest} request
 * @param {import("node:stream").Writable & {statusCode: number}} response
 * @returns {void}
 */
function handle(request, response) {
  const [, id, moment, status, idleLimit] = String(request.url).split("/");
  if (moment === undefined) {
    void (received.get(id) ?? Promise.resolve(-1)).then((length) => response.end(String(length)));
    return;
  }
  const socket = request.socket;
  if (request.httpVersionMajor === 1) {
    // To the sender, this looks like a close that crossed its request.
    if (Date.now() - (idleSince.get(socket) ?? Infinity) >= Number(idleLimit)) {
      socket.destroy();
      return;
    }
    response.on("finish", () => idleSince.set(socket, Date.now()));
  }
  let length = 0;
  request.on("data", (/** @type {Buffer} */ chunk) => (length += chunk.length));
  received.set(
    id,
    new Promise((resolve) => {
      request.on("end", () => resolve(length));
      socket.once("close", () => resolve(length));
    }),
  );
  response.statusCode = Number(status);
  if (moment === "AtOnce") {
    response.end("done");
  } else if (moment === "AfterFirstBytes") {
    request.once("data", () => response.end("done"));
  } else {
    if (moment === "HeadAtOnce") {
      response.write("begun, ");
    }
    request.on("end", () => response.end("done"));
  }
}

// Without a timeout, Node.js announces none in Keep-Alive.
[createHttp1({ keepAliveTimeout: 0 }, handle), createHttp2({ maxSessionMemory: 1000 }, handle)].forEach((server, index) => {
  const [host, port] = process.argv[2 + index].split(":");
  server.listen(Number(port), host);
});
