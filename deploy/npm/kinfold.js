#!/usr/bin/env node
// Runs the kinfold binary, passing through arguments, standard streams and exit status.

import { spawn } from "node:child_process";

import { program } from "./index.js";

const child = spawn(program, process.argv.slice(2), { stdio: "inherit" });
process.on("SIGTERM", () => child.kill("SIGTERM"));
// The terminal also sends these signals to the child, so let the child handle them.
process.on("SIGINT", () => {});
process.on("SIGHUP", () => {});
child.on("exit", (code, signal) => {
  if (signal) {
    process.removeAllListeners(signal);
    process.kill(process.pid, signal);
  } else {
    process.exitCode = code;
  }
});
