// Parses and validates endpoints and access keys.

import { KinfoldError } from "./errors.js";

const EXAMPLE = "http://127.0.0.1:8101";

/** Parses an array or comma-separated string of URLs. */
export function toEndpoints(configured: string | readonly string[]): readonly string[] {
  const texts = typeof configured === "string" ? configured.split(",") : (configured ?? []);
  const endpoints = [...new Set(texts.map(toEndpoint))];
  if (endpoints.length === 0)
    throw new KinfoldError(`no endpoints given: expected a URL such as ${EXAMPLE}`);
  return endpoints;
}

function toEndpoint(text: string): string {
  const trimmed = text.trim();
  // An endpoint without a scheme must have the form `host:port`.
  const isBare = !trimmed.includes("://");
  const hasSchemeOrPort = !isBare || /:\d+$/.test(trimmed);
  let url: URL | undefined;
  try {
    url = new URL(isBare ? `http://${trimmed}` : trimmed);
  } catch {
    // The invalid URL is reported below.
  }
  const isHttp = url?.protocol === "http:" || url?.protocol === "https:";
  if (!url || !isHttp || !hasSchemeOrPort || url.username || url.search || url.hash) {
    throw new KinfoldError(`invalid endpoint "${text}": expected a URL such as ${EXAMPLE}`);
  }
  return url.origin + url.pathname.replace(/\/+$/, "");
}

/** Returns the `Authorization` header for an access key, or no headers without one. */
export function authorization(key: string | undefined): Record<string, string> {
  const trimmed = key?.trim();
  if (!trimmed) return {};
  if (!/^kf_[!-~]+$/.test(trimmed)) {
    throw new KinfoldError("invalid access key: expected the format kf_ID_SECRET");
  }
  return { authorization: `Bearer ${trimmed}` };
}
