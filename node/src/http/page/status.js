// Polls the state of the cluster and its alerts, and passes them to the parts of the page that show them.

import { showHealth, showNoStatus } from "./alerts.js";
import { get, poll, Refused } from "./api.js";
import { allNodes, showMembers } from "./nodes.js";
import { setTryingFirst } from "./views.js";

const STATUS_PAUSE_MS = 1000;

/** Nodes evaluate their alerts every 5 s. */
const ALERTS_PAUSE_MS = 2500;

/** The last answer of `/alerts`. `error` is set if a later request has failed. */
let alerts = { alerts: [], silent_nodes: [], error: undefined };

export function watchStatus() {
  poll(STATUS_PAUSE_MS, updateStatus);
  poll(ALERTS_PAUSE_MS, updateAlerts);
}

async function updateStatus() {
  try {
    const [cluster, readiness] = await Promise.all([get("/cluster"), get("/readyz")]);
    showMembers(cluster);
    showHealth(cluster, readiness, alerts);
    setTryingFirst(allNodes(cluster).length <= 1);
    document.body.classList.remove("outdated");
  } catch (error) {
    showNoStatus(error instanceof Refused ? undefined : error);
    // A user who may not monitor the node may still publish and subscribe.
    if (error instanceof Refused) setTryingFirst(true);
    document.body.classList.add("outdated");
  }
}

/** This has its own loop, because it waits for other nodes, and the status does not. */
async function updateAlerts() {
  try {
    alerts = await get("/alerts");
  } catch (error) {
    // `updateStatus` reports a missing token.
    if (!(error instanceof Refused)) alerts = { ...alerts, error };
  }
}
