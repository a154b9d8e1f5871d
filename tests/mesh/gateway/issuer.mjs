// An OpenID Connect issuer that logs everyone in as one user. Each refresh token works once.
// Any other path is the application, which responds with its target and the identity that it got.
import { generateKeyPairSync, randomBytes, sign } from "node:crypto";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

const issuer = `http://${process.argv[2]}`;
const { privateKey, publicKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
let grant = "";

/**
 * @param {number} bytes
 * @returns {string}
 */
function random(bytes) {
  return randomBytes(bytes).toString("base64url");
}

/** @returns {string} */
function idToken() {
  const exp = Math.floor(Date.now() / 1000) + 3600;
  const claims = { iss: issuer, aud: "shop", sub: "ann", email: "ann@example.test", exp };
  const signed = [{ alg: "RS256" }, claims].map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${signed}.${sign("sha256", Buffer.from(signed), privateKey).toString("base64url")}`;
}

/**
 * @param {import("node:http").IncomingMessage} request
 * @param {import("node:http").ServerResponse} response
 * @returns {Promise<void>}
 */
async function handle(request, response) {
  const { pathname, searchParams } = new URL(String(request.url), issuer);
  const form = new URLSearchParams(await text(request));
  response.setHeader("Content-Type", "application/json");
  if (pathname === "/.well-known/openid-configuration") {
    const endpoints = { authorization_endpoint: `${issuer}/authorize`, token_endpoint: `${issuer}/token` };
    response.end(JSON.stringify({ issuer, jwks_uri: `${issuer}/keys`, ...endpoints }));
  } else if (pathname === "/keys") {
    response.end(JSON.stringify({ keys: [publicKey.export({ format: "jwk" })] }));
  } else if (pathname === "/authorize") {
    grant = random(16);
    const query = new URLSearchParams({ code: grant, state: String(searchParams.get("state")) });
    response.writeHead(302, { Location: `${searchParams.get("redirect_uri")}?${query.toString()}` }).end();
  } else if (pathname !== "/token") {
    const user = request.headers["x-auth-request-email"] ?? request.headers["x-forwarded-user"];
    response.end(`${request.url} ${String(user)}`);
  } else if ((form.get("code") ?? form.get("refresh_token")) === grant) {
    grant = random(16);
    console.log(form.get("grant_type"));
    // The access token is so large that the session needs two cookies.
    const tokens = { access_token: random(1800), refresh_token: grant, id_token: idToken() };
    response.end(JSON.stringify({ token_type: "Bearer", expires_in: 3600, ...tokens }));
  } else {
    console.log("spent");
    response.writeHead(400).end(JSON.stringify({ error: "invalid_grant" }));
  }
}

const [host, port] = process.argv[2].split(":");
createServer((request, response) => void handle(request, response)).listen(Number(port), host);
