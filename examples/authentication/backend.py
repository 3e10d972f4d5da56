import json
import time
from pathlib import Path
from urllib.request import Request, urlopen

import jwt  # The package PyJWT, version 2.16 or later.

KEY = jwt.Key.load(Path("secret.key").read_text().strip(), "HS256")


def sign(subject: str, **rights: list[str]) -> str:
    now = int(time.time())
    return jwt.encode({"sub": subject, "iat": now, "exp": now + 3600, **rights}, KEY)


def publish(topic: str, text: str) -> dict[str, object]:
    headers = {"Authorization": f"Bearer {sign('back-end', publish=['user.*.msg'])}"}
    with urlopen(Request(f"http://127.0.0.1:7480/v1/publish/{topic}", text.encode(), headers)) as response:
        return json.load(response)


publish("user.42.msg", "Hello from Python")
print(sign("42", subscribe=["user.${sub}.msg"]))
