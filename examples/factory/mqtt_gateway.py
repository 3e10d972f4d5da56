"""The gateway again, for a device that has only an MQTT library. The workers cannot tell the difference.

Usage: mqtt_gateway.py SERVER MACHINE, with a token in the variable MULTIBEAM_TOKEN.
"""

import json
import os
import random
import sys
import time
from typing import Any

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion


# region: gateway
def main(server: str, name: str) -> None:
    celsius, cooling = 70.0, False

    def obey(client: Client, userdata: Any, message: MQTTMessage) -> None:
        nonlocal cooling
        cooling = json.loads(message.payload)["cooling"]
        print(f"{name}: cooling {'on' if cooling else 'off'}, by MQTT")

    client = Client(CallbackAPIVersion.VERSION2, client_id=name, clean_session=False)
    client.username_pw_set(name, os.environ["MULTIBEAM_TOKEN"])
    client.on_connect = lambda client, *_: client.subscribe(f"command/{name}", qos=1)
    client.on_message = obey
    host, port = server.split(":")
    client.connect(host, int(port))
    client.loop_start()
    while True:
        celsius += random.uniform(1, 4) * (-1 if cooling else 1)
        client.publish(f"telemetry/{name}", json.dumps({"celsius": celsius, "cooling": cooling}), qos=1)
        time.sleep(0.5)
        # endregion


if __name__ == "__main__":
    main(*sys.argv[1:])
