// Connects to Multibeam, keeps the list of rooms, and shows notifications.

import { Room } from "./room.js";
import { avatar, call, clock, element, me, settings } from "./shared.js";

const { connect } = await import(settings.sdkUrl);
const byId = (id) => document.getElementById(id);
const rooms = new Map();
let client;

addEventListener("unhandledrejection", ({ reason }) => showNotification(new Date(), reason.message));
addEventListener("hashchange", showCurrentRoom);
document.addEventListener("visibilitychange", showCurrentRoom);

if (Object.hasOwn(settings.users, me)) await start();
else showLogin();

function showLogin() {
  for (const [user, name] of Object.entries(settings.users)) {
    byId("login").append(Object.assign(element("a", "", avatar(user), name), { href: `?user=${user}` }));
  }
  byId("login").showModal();
}

async function start() {
  // The SDK calls this function again before the token expires, and reconnects by itself.
  const token = async (signal) => (await call("GET", "/token", { signal })).text();
  client = connect(settings.pushUrl, { token });
  client.addEventListener("status", ({ status }) => {
    byId("connection").className = byId("connection").textContent = status.state;
  });
  byId("me").append(avatar(me), settings.users[me]);
  await loadRooms();
  await followNotifications();
}

async function loadRooms() {
  for (const details of await (await call("GET", "/rooms")).json()) {
    if (!rooms.has(details.name)) rooms.set(details.name, new Room(client, details.name, loadRooms));
    rooms.get(details.name).update(details);
  }
  showCurrentRoom();
}

function showCurrentRoom() {
  const current = rooms.get(location.hash.slice(1)) ?? rooms.get("general");
  for (const room of rooms.values()) room.show(room === current);
}

/** Resumes from the saved cursor, and so gets the notifications that were sent while the page was closed. */
async function followNotifications() {
  const key = `cursor:${me}`;
  const notifications = client.subscribe(`user.${me}.msg`, { after: localStorage.getItem(key), start: "first" });
  for await (const event of notifications) {
    if (event.type === "gap") showNotification(new Date(), "Some notifications are no longer available.");
    if (event.type === "message") {
      showNotification(event.time, event.text());
      loadRooms(); // The user may have been added to a room.
    }
    if (notifications.cursor) localStorage.setItem(key, notifications.cursor);
  }
}

function showNotification(time, text) {
  byId("notifications").prepend(element("li", "", element("span", "text", text), clock(time)));
}
