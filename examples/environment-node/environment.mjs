// A small execution environment for colla: services are directories with a `handler.mjs` that exports a function.
//
//     node environment.mjs --runtime DIR
//
// It prints one handshake and serves the environment protocol (docs/reference/environment-protocol.md) on a Unix
// socket. Each replica is a separate process without isolation, so the node's owner must consent.
import crypto from "node:crypto";
import fs from "node:fs";
import http from "node:http";
import net from "node:net";
import os from "node:os";
import path from "node:path";
import { Events, CallError, Replica, now } from "./replicas.mjs";

const KIND = "node-functions";
const BODY_BYTES_MAX = 1 << 20;
const SOCKET_PATH_BYTES_MAX = 100;
const KEEP_ALIVE_MS = 2000;
const WAIT_S_MAX = 600;
const EXITED_REPLICAS_MAX = 64;
const ID = /^[0-9a-f]{32}$/;

process.umask(0o077);
const runtime = path.resolve(process.argv[process.argv.indexOf("--runtime") + 1]);
const handshakeFile = path.join(runtime, "program.json");
const sockets = createSocketDirectory();
const events = new Events();
const replicas = new Map();

const info = {
  protocol_versions: [3],
  kind: KIND,
  version: "1.0.0",
  instance: events.instance,
  artifact_kinds: ["folder"],
  config_schema: { type: "object", properties: { env: { type: "object", additionalProperties: { type: "string" } } } },
  isolation: "none",
  network_modes: ["shared"],
  limits_enforced: [],
  capabilities: ["prepare", "logs", "signal"],
  needs_consent: "functions would run with all privileges of the environment server",
};

// --- the calls -----------------------------------------------------------------------------------------------

const routes = [
  ["GET", "/v1/info", () => info],
  ["GET", "/v3/health", () => ({ healthy: true, replicas_running: [...replicas.values()].filter((one) => !one.record.exit).length })],
  ["POST", "/v3/prepare", prepare],
  ["POST", "/v3/replicas", start],
  ["POST", "/v3/recover", recover],
  ["GET", "/v3/replicas", () => ({ replicas: [...replicas.values()].map((one) => one.status) })],
  ["GET", "/v3/replicas/{replica}", ({ replica }) => find(replica).status],
  ["POST", "/v3/replicas/{replica}/stop", stop],
  ["GET", "/v3/replicas/{replica}/wait", wait],
  ["POST", "/v3/replicas/{replica}/signal", ({ replica, body }) => (find(replica).signal(body.signal), {})],
  ["DELETE", "/v3/replicas/{replica}", remove],
  ["GET", "/v3/replicas/{replica}/logs", logs],
  ["GET", "/v3/events", follow],
  ["POST", "/v1/shut-down", shutDown],
];

function prepare({ body, lines }) {
  lines.begin();
  try {
    checkArtifact(body.artifact);
    const files = fs.readdirSync(body.artifact, { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile());
    const sizes = files.map((file) => fs.lstatSync(path.join(file.parentPath, file.name)).size);
    lines.send({ done: true, files: files.length, size_bytes: sizes.reduce((sum, size) => sum + size, 0) });
  } catch (error) {
    lines.send({ error: problemOf(error) });
  }
  lines.end();
}

function start({ body: { spec, allow_unsandboxed } }) {
  if (typeof spec !== "object" || spec === null) throw new CallError("body_malformed", "The request body has no replica specification.");
  const known = replicas.get(spec.replica);
  if (known) {
    if (canonical(known.record.spec) !== canonical(spec)) {
      throw new CallError("replica_differs", `Replica ${spec.replica} was started with another specification.`, { status: 409 });
    }
    return startResponse(known);
  }
  checkSpec(spec);
  if (!allow_unsandboxed) throw new CallError("consent_needed", `This node's owner has not agreed that ${info.needs_consent}.`);
  pruneExited();
  const directory = path.join(runtime, "replicas", spec.replica);
  fs.mkdirSync(directory, { recursive: true });
  const record = { spec, handle: crypto.randomBytes(8).toString("hex"), started_at: now(), ready_at: null, exit: null };
  const replica = new Replica(record, directory, endpointOf(spec.replica), events);
  replicas.set(spec.replica, replica);
  replica.launch();
  return startResponse(replica);
}

function recover({ body }) {
  const replica = find(body.replica);
  if (replica.record.handle !== body.handle) throw unknown(body.replica);
  return startResponse(replica);
}

async function stop({ replica, body }) {
  const found = find(replica);
  await found.stop(body.signal ?? "SIGTERM", body.grace_s ?? 10);
  return found.status;
}

async function wait({ replica, query }) {
  const found = find(replica);
  const over = new AbortController();
  const timeoutS = Math.min(Number(query.get("timeout_s") ?? WAIT_S_MAX), WAIT_S_MAX);
  const timer = setTimeout(() => over.abort(), timeoutS * 1000);
  await Promise.race([found.ended, new Promise((resolve) => over.signal.addEventListener("abort", resolve))]);
  clearTimeout(timer);
  return found.status;
}

async function remove({ replica }) {
  const found = find(replica);
  await found.stop("SIGKILL", 0);
  deleteReplica(replica, found);
  return {};
}

function logs({ replica, query, lines }) {
  const found = find(replica);
  lines.begin();
  for (const line of found.lines) if (line.number > Number(query.get("after") ?? 0)) lines.send(line);
  if (query.get("follow") !== "1" || found.record.exit) return lines.end();
  found.logListeners.add(lines.send);
  lines.onEnd(() => found.logListeners.delete(lines.send));
  found.ended.then(lines.end);
}

function follow({ query, lines }) {
  lines.begin();
  const mine = (query.get("instance") ?? events.instance) === events.instance;
  lines.onEnd(events.follow(mine ? Number(query.get("after") ?? 0) : 0, lines.send));
}

async function shutDown({ body }) {
  await Promise.all([...replicas.values()].map((one) => one.stop(body.signal ?? "SIGTERM", body.grace_s ?? 10)));
  setImmediate(end);
  return {};
}

// --- helpers -------------------------------------------------------------------------------------------------

function find(name) {
  const replica = replicas.get(name);
  if (!replica) throw unknown(name);
  return replica;
}

function unknown(name) {
  return new CallError("replica_unknown", `Replica ${name} is unknown to this environment.`, { status: 404 });
}

function startResponse(replica) {
  const { replica: id, handle, endpoint } = replica.status;
  return { replica: id, handle, endpoint };
}

function deleteReplica(name, replica) {
  replicas.delete(name);
  fs.rmSync(replica.directory, { recursive: true, force: true });
}

function pruneExited() {
  const ended = [...replicas].filter(([, one]) => one.record.exit);
  for (const [name, one] of ended.slice(0, Math.max(0, ended.length - EXITED_REPLICAS_MAX + 1))) deleteReplica(name, one);
}

function checkSpec(spec) {
  if (!ID.test(spec.replica)) throw new CallError("replica_malformed", `${spec.replica} is not a valid replica ID.`);
  const { healthcheck: health, limits } = spec.specification;
  if (health.path && !/^\/[!-~]{0,2000}$/.test(health.path)) throw new CallError("health_path_malformed", `${health.path} is not a valid health check path.`);
  if ([health.interval_s, health.timeout_s, health.start_period_s].some((seconds) => !(seconds > 0))) throw new CallError("health_check_malformed", "The durations of a health check must be greater than zero.");
  if (!(limits.memory_bytes > 0 && limits.processes > 0)) throw new CallError("limits_malformed", "Limits must be greater than zero.");
  checkArtifact(spec.artifact);
  if (!fs.existsSync(path.join(spec.artifact, "handler.mjs"))) {
    throw new CallError("handler_missing", "The service has no handler.mjs.", { hint: "Export a function (request, response) from it." });
  }
}

function checkArtifact(artifact) {
  if (typeof artifact !== "string" || !path.isAbsolute(artifact)) throw new CallError("artifact_relative", `${artifact} is not an absolute path.`);
  if (!fs.statSync(artifact, { throwIfNoEntry: false })?.isDirectory()) throw new CallError("artifact_missing", `${artifact} is not a directory.`);
}

/** Return JSON with sorted keys, so that specifications can be compared as strings. */
function canonical(value) {
  return JSON.stringify(value, (_, part) =>
    part && typeof part === "object" && !Array.isArray(part) ? Object.fromEntries(Object.entries(part).sort()) : part,
  );
}

function problemOf(error) {
  const { code, message, hint = "", retryable = false } = error instanceof CallError ? error : { code: "internal", message: String(error) };
  return { code, message, hint, retryable };
}

// --- HTTP ----------------------------------------------------------------------------------------------------

async function handleRequest(request, response) {
  try {
    const url = new URL(request.url, "http://environment");
    const found = routes
      .map(([method, pattern, handler]) => [method, url.pathname.match(`^${pattern.replace("{replica}", "([^/]+)")}$`), handler])
      .find(([method, match]) => match && method === request.method);
    if (!found) throw new CallError("call_unknown", "There is no such call.", { status: 404 });
    const [, match, handler] = found;
    const call = { replica: match[1], query: url.searchParams, lines: streamOf(response) };
    if (request.method === "POST") call.body = await bodyOf(request);
    const value = await handler(call);
    if (!response.headersSent) reply(response, 200, value);
  } catch (error) {
    if (!response.headersSent) reply(response, error.status ?? (error instanceof CallError ? 400 : 500), problemOf(error));
  }
}

function reply(response, status, value) {
  const body = JSON.stringify(value);
  response.writeHead(status, { "Content-Type": "application/json", "Content-Length": Buffer.byteLength(body) }).end(body);
}

async function bodyOf(request) {
  const chunks = [];
  let size = 0;
  for await (const chunk of request) {
    size += chunk.length;
    if (size <= BODY_BYTES_MAX) chunks.push(chunk);
  }
  if (size > BODY_BYTES_MAX) throw new CallError("body_too_long", `A request body may have at most ${BODY_BYTES_MAX} bytes.`, { status: 413 });
  try {
    const value = JSON.parse(Buffer.concat(chunks).toString() || "{}");
    if (typeof value !== "object" || Array.isArray(value) || value === null) throw new Error("it has another type");
    return value;
  } catch (error) {
    throw new CallError("body_malformed", `The body is not a JSON object: ${error.message}.`);
  }
}

/** Return an NDJSON stream that sends empty lines as keep-alives and disconnects slow readers. */
function streamOf(response) {
  let keepAlive;
  const lines = {
    begin() {
      response.writeHead(200, { "Content-Type": "application/x-ndjson" });
      response.flushHeaders();
      keepAlive = setInterval(() => response.write("\n"), KEEP_ALIVE_MS);
      response.on("close", () => clearInterval(keepAlive));
    },
    send(value) {
      if (response.writableLength > BODY_BYTES_MAX) response.destroy();
      else response.write(`${JSON.stringify(value)}\n`);
    },
    end: () => response.end(),
    onEnd: (action) => response.on("close", action),
  };
  return lines;
}

// --- the server ----------------------------------------------------------------------------------------------

/** Create the socket directory: in the runtime directory, or in the temporary one if paths get too long. */
function createSocketDirectory() {
  const here = path.join(runtime, "sockets");
  const name = `colla-node-${crypto.createHash("sha256").update(runtime).digest("hex").slice(0, 12)}`;
  const chosen = Buffer.byteLength(here) + 22 <= SOCKET_PATH_BYTES_MAX ? here : path.join(os.tmpdir(), name);
  fs.mkdirSync(chosen, { recursive: true });
  const found = fs.lstatSync(chosen);
  if (!found.isDirectory() || found.uid !== process.getuid()) throw new Error(`${chosen} is owned by another user`);
  fs.chmodSync(chosen, 0o700);
  return chosen;
}

function endpointOf(replica) {
  return path.join(sockets, `${replica.slice(0, 16)}.sock`);
}

/** Load the replicas of an earlier server. They exited with it, so they are marked as lost. */
function loadReplicas() {
  const directory = path.join(runtime, "replicas");
  fs.mkdirSync(directory, { recursive: true });
  for (const name of fs.readdirSync(directory).filter((entry) => ID.test(entry))) {
    const own = path.join(directory, name);
    let record;
    try {
      record = JSON.parse(fs.readFileSync(path.join(own, "record.json")));
    } catch {
      fs.rmSync(own, { recursive: true, force: true });
      continue;
    }
    record.exit ??= { reason: "lost", message: "It exited together with its environment server." };
    fs.rmSync(endpointOf(name), { force: true });
    const replica = new Replica(record, own, endpointOf(name), events);
    replica.save();
    replicas.set(name, replica);
  }
}

function isListening(socket) {
  return new Promise((resolve) => {
    const connection = net.connect(socket, () => (connection.destroy(), resolve(true)));
    connection.on("error", () => resolve(false));
  });
}

function end() {
  fs.rmSync(handshakeFile, { force: true });
  fs.rmSync(control, { force: true });
  if (!sockets.startsWith(runtime)) fs.rmSync(sockets, { recursive: true, force: true });
  process.exit(0);
}

const control = path.join(sockets, "control.sock");
if (await isListening(control)) {
  console.error(`Another environment server is already running in ${runtime}`);
  process.exit(75);
}
loadReplicas();
fs.rmSync(control, { force: true });
const server = http.createServer({ keepAliveTimeout: 0 }, handleRequest);
server.listen(control, () => {
  const line = JSON.stringify({ colla_environment: 3, kind: KIND, socket: control, pid: process.pid });
  fs.writeFileSync(`${handshakeFile}.new`, line);
  fs.renameSync(`${handshakeFile}.new`, handshakeFile);
  console.log(line);
});
process.on("SIGTERM", end);
process.on("SIGINT", end);
