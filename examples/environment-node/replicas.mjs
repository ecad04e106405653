// The replicas of one environment server: their lifecycle, logs and events.
import { fork } from "node:child_process";
import crypto from "node:crypto";
import fs from "node:fs";
import http from "node:http";
import os from "node:os";
import path from "node:path";
import { fileURLToPath } from "node:url";

const RUNNER = fileURLToPath(new URL("./runner.mjs", import.meta.url));
const EVENTS_MAX = 1024;
const LOG_LINES_MAX = 1000;
const LINE_CHARS_MAX = 1000;
const EXIT_LINES_MAX = 20;
const RETRY_MS = 20;

export class CallError extends Error {
  constructor(code, message, { hint = "", status = 400, retryable = false } = {}) {
    super(message);
    Object.assign(this, { code, hint, status, retryable });
  }
}

/** The most recent events, numbered from 1 for each server process. */
export class Events {
  instance = crypto.randomBytes(8).toString("hex");
  recent = [];
  #number = 0;
  #listeners = new Set();

  emit(type, replica, facts = {}) {
    const event = { type, replica, instance: this.instance, number: ++this.#number, at: now(), ...facts };
    this.recent.push(event);
    if (this.recent.length > EVENTS_MAX) this.recent.shift();
    for (const listener of this.#listeners) listener(event);
  }

  /** Calls `listener` for every event after `number`, past ones first. Returns an unsubscribe function. */
  follow(number, listener) {
    for (const event of this.recent) if (event.number > number) listener(event);
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }
}

export class Replica {
  lines = [];
  logListeners = new Set();
  #lineNumber = 0;
  #child = null;
  #stopping = false;
  #unhealthy = "";
  #exitCause = null;
  #timer = null;

  constructor(record, directory, endpoint, events) {
    Object.assign(this, { record, directory, endpoint, events });
    this.ended = new Promise((resolve) => (this.resolveEnded = resolve));
    if (record.exit) this.resolveEnded();
  }

  launch() {
    const { spec } = this.record;
    fs.rmSync(this.endpoint, { force: true });
    this.#child = fork(RUNNER, [spec.artifact, this.endpoint], {
      cwd: spec.artifact,
      env: { PATH: process.env.PATH, LANG: "C.UTF-8", ...spec.specification.env, COLLA_SERVICE: spec.specification.name, COLLA_REPLICA: spec.replica },
      stdio: ["ignore", "pipe", "pipe", "ipc"],
    });
    for (const stream of ["stdout", "stderr"]) this.#collectLog(stream);
    this.#child.on("close", (code, signal) => this.#end(code, signal));
    this.save();
    this.events.emit("started", spec.replica);
    this.#awaitReady(spec.specification.healthcheck);
  }

  get status() {
    const { spec, handle, started_at, ready_at, exit } = this.record;
    let phase = ready_at === null ? "starting" : this.#unhealthy ? "unhealthy" : "ready";
    if (this.#stopping) phase = "stopping";
    if (exit) phase = "exited";
    return {
      replica: spec.replica, service: spec.specification.name, phase, handle, started_at, ready_at, exit,
      endpoint: { type: "unix", path: this.endpoint }, unhealthy_reason: this.#unhealthy, labels: spec.labels ?? {},
    };
  }

  save() {
    const file = path.join(this.directory, "record.json");
    fs.writeFileSync(`${file}.new`, JSON.stringify(this.record));
    fs.renameSync(`${file}.new`, file);
  }

  signal(name) {
    this.#child?.kill(name);
  }

  /** Send the signal, and SIGKILL after the grace period. Resolves when the process has exited. */
  async stop(signal, graceS) {
    if (this.record.exit) return;
    this.#stopping = true;
    this.#exitCause ??= { reason: "stopped" };
    this.signal(signal);
    const force = setTimeout(() => this.signal("SIGKILL"), graceS * 1000);
    await this.ended;
    clearTimeout(force);
  }

  #collectLog(stream) {
    let rest = "";
    this.#child[stream].setEncoding("utf8").on("data", (text) => {
      const lines = (rest + text).split("\n");
      rest = lines.pop().slice(-LINE_CHARS_MAX);
      for (const line of lines) {
        const entry = { number: ++this.#lineNumber, at: now(), stream, text: line.slice(0, LINE_CHARS_MAX) };
        this.lines.push(entry);
        if (this.lines.length > LOG_LINES_MAX) this.lines.shift();
        for (const listener of this.logListeners) listener(entry);
      }
    });
  }

  #end(code, signal) {
    clearTimeout(this.#timer);
    const number = signal ? os.constants.signals[signal] : null;
    const message = signal ? `It was killed by ${signal}.` : `It exited with code ${code}.`;
    const exitCause = this.#exitCause ?? { reason: signal ? "killed" : "exited", message };
    const last_lines = this.lines.slice(-EXIT_LINES_MAX).map((line) => line.text);
    this.record.exit = { code, signal: number, message: "", ...exitCause, last_lines };
    fs.rmSync(this.endpoint, { force: true });
    this.save();
    this.events.emit("exited", this.record.spec.replica, { exit: this.record.exit });
    this.resolveEnded();
  }

  async #awaitReady(check) {
    const until = now() + check.start_period_s;
    let problem = "";
    while (!this.record.exit) {
      problem = await this.#problem(check.path ?? "/", check.timeout_s, check.path === null);
      if (!problem) break;
      if (now() > until) {
        this.#exitCause = { reason: "never_listened", message: `It was not ready within ${check.start_period_s} s: ${problem}.` };
        this.signal("SIGKILL");
        return;
      }
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
    if (this.record.exit) return;
    this.record.ready_at = now();
    this.save();
    this.#emitReady();
    if (check.path !== null) this.#keepChecking(check, 0);
  }

  #keepChecking(check, failures) {
    this.#timer = setTimeout(async () => {
      const problem = await this.#problem(check.path, check.timeout_s);
      if (this.record.exit) return;
      failures = problem ? failures + 1 : 0;
      if (failures === check.retries) {
        this.#unhealthy = problem;
        this.events.emit("unhealthy", this.record.spec.replica, { message: problem });
      } else if (!problem && this.#unhealthy) {
        this.#unhealthy = "";
        this.#emitReady();
      }
      this.#keepChecking(check, failures);
    }, check.interval_s * 1000);
  }

  #emitReady() {
    const start_to_ready_s = this.record.ready_at - this.record.started_at;
    this.events.emit("ready", this.record.spec.replica, { start_to_ready_s });
  }

  /** Resolves to "" if the replica is healthy, or else to the error. With `any`, every status is healthy. */
  #problem(path, timeoutS, any = false) {
    return new Promise((resolve) => {
      const options = { socketPath: this.endpoint, path, agent: false, signal: AbortSignal.timeout(timeoutS * 1000) };
      const request = http.get(options, (response) => {
        response.resume();
        const bad = !any && response.statusCode >= 400;
        resolve(bad ? `GET ${path} returned status ${response.statusCode}` : "");
      });
      request.on("error", (error) => resolve(`GET ${path} failed: ${error.message}`));
    });
  }
}

export function now() {
  return Date.now() / 1000;
}
