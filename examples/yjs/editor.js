// A collaborative editor. `?room=NAME` selects the document, and `?node=0` the first node to try.

import { standardKeymap } from "@codemirror/commands";
import { EditorView, keymap } from "@codemirror/view";
import { yCollab, yUndoManagerKeymap } from "y-codemirror.next";
import { IndexeddbPersistence } from "y-indexeddb";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";

const COLORS = ["#1a5fb4", "#a51d2d", "#1b6e43", "#813d9c"];
/** The close code for a document that was deleted or has expired. */
const DELETED = 4404;

const query = new URLSearchParams(location.search);
const doc = new Y.Doc();
const endpoints = NODES.map((url) => `${url.replace("http", "ws")}/v1/tables/docs/yjs`);
let node = Number(query.get("node") ?? doc.clientID) % endpoints.length;
// Without `disableBc`, the windows of one browser would also exchange their edits directly.
const room = encodeURIComponent(query.get("room") ?? "welcome");
const provider = new WebsocketProvider(endpoints[node], room, doc, { disableBc: true });

// The local copy keeps the edits of a tab that closes during an outage.
const localCopy = new IndexeddbPersistence(`docs/${room}`, doc);
provider.on("connection-close", (event) => {
  if (event?.code !== DELETED) return;
  // Before version 3.1, the provider would reconnect. It is still closing, so do not reenter it.
  provider.shouldConnect = false;
  // The next visit would otherwise upload the deleted document again.
  localCopy.clearData();
});

const status = document.querySelector("[role=status]");
provider.on("sync", (isSynced) => {
  if (isSynced) status.textContent = `Connected to ${NODES[node]}`;
});
// Any node serves any room. In production, a load balancer selects one.
provider.on("connection-close", (event) => {
  status.textContent = `Not connected: ${event?.reason || "trying the next node"}`;
  node = (node + 1) % endpoints.length;
  provider.serverUrl = endpoints[node];
});

const color = COLORS[doc.clientID % COLORS.length];
const user = { name: `Guest ${doc.clientID % 100}`, color, colorLight: `${color}33` };
provider.awareness.setLocalStateField("user", user);

new EditorView({
  parent: document.querySelector("main"),
  extensions: [
    keymap.of([...yUndoManagerKeymap, ...standardKeymap]),
    EditorView.lineWrapping,
    EditorView.contentAttributes.of({ "aria-label": "Shared text" }),
    yCollab(doc.getText("text"), provider.awareness),
  ],
});
