// Starts Zigbee2MQTT, which NODE_PATH has to lead to, with a stand-in for its USB radio.

const { EventEmitter } = require("node:events");
const { Adapter } = require("zigbee-herdsman/dist/adapter/adapter");
const { Controller } = require("zigbee2mqtt/dist/controller.js");

/** A coordinator with one endpoint, in a network without devices. */
class EmptyNetwork extends EventEmitter {
  manufacturerID = 0;
  start = async () => "resumed";
  stop = async () => {};
  permitJoin = async () => {};
  supportsBackup = async () => false;
  getCoordinatorIEEE = async () => "0x0000000000000001";
  getCoordinatorVersion = async () => ({ type: "none", meta: { revision: 1 } });
  getNetworkParameters = async () => ({ panID: 6754, extendedPanID: "0xdddddddddddddddd", channel: 11 });

  /** Answers both questions of the start: which endpoints there are, and what each of them can do. */
  async sendZdo() {
    const endpoint = { endpoint: 1, profileId: 260, deviceId: 5, inClusterList: [], outClusterList: [] };
    return [0, { nwkAddress: 0, endpointList: [1], ...endpoint }];
  }
}

Adapter.create = async () => new EmptyNetwork();
new Controller(async () => {}, process.exit).start();
